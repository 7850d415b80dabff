"""Publishes the corosync.conf on stdin to the node's own, for tests; prints the verdict."""

import logging
import sys
from pathlib import Path

import trio

from pmxcfs.corosync.config_file import HostFile

HOST_PATH = Path("/etc/corosync/corosync.conf")


async def is_outdated_within(seconds):
    """There is only one text."""
    await trio.lowlevel.checkpoint()
    return False


if __name__ == "__main__":
    logging.basicConfig(level=logging.DEBUG)
    text = sys.stdin.buffer.read()
    file = HostFile(HOST_PATH, reload_delay_s=0)
    verdict = trio.run(
        file.publish, text, "--notify" in sys.argv, lambda _: None, is_outdated_within
    )
    print(verdict.name)
