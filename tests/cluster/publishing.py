"""Installs the corosync.conf from stdin on this node, as the daemon does; prints the verdict."""

import sys
from pathlib import Path

import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.daemon.corosync import config_file
from tests.support.log_capture import capture_logs

HOST_PATH = Path("/etc/corosync/corosync.conf")


async def publish(text, notify):
    publisher = config_file.Publisher(HOST_PATH)
    publisher.put(text, notify=notify)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publisher.run)
        await publisher.in_effect()
        await wait_all_tasks_blocked(cushion=0.01)
        nursery.cancel_scope.cancel()


def verdict(last_logged, notify):
    """Derive the verdict from the last log line. A reload is only logged if it fails."""
    if last_logged == "wrote corosync's configuration":
        return "RELOADED" if notify else "WRITTEN"
    return "BROKEN" if last_logged.startswith("corosync would fail") else last_logged


if __name__ == "__main__":
    config_file.RELOAD_DELAY_S = config_file.CHUNK_PAUSE_S_MAX = 0
    config_file.CALLER_S_MAX = 2 * config_file.RELOAD_S_MAX
    notify = "--notify" in sys.argv
    with capture_logs() as lines:
        trio.run(publish, sys.stdin.buffer.read(), notify)
    print(verdict(lines[-1]["event"] if lines else "SAME", notify))
