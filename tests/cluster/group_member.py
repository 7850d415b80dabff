"""A CPG member for tests. It reads commands from stdin, and writes its events to stdout.

It runs inside a node, where corosync's sockets and shared memory are. One JSON object a line.

Commands:

* ``{"do": "send", "messages": [TEXT...]}``: multicast each; ``"pad": N`` makes them N bytes.
* ``{"do": "leave", "permanently": BOOL}``.
* ``{"do": "admit"}``: with ``--admission=manual``, let the join that has said ``asks`` proceed.
* ``{"do": "lag"}``: report the event loop's maximum lag since the previous such command.
* ``{"do": "traffic"}``: say how many messages were sent, and how often corosync was too busy.
* ``{"do": "cancel"}``: cancel the group's task and say how long it took to end.

End of input ends the process.
"""

import argparse
import json
import logging
import pickle
import sys
from dataclasses import replace

import trio

from pmxcfs.daemon.corosync import group_member, reconnecting, sender
from pmxcfs.daemon.corosync.group_member import CpgGroup
from pmxcfs.daemon.replication.events import Delivered, SendFailed

TICK_S = 0.01


def main():
    arguments = argparse.ArgumentParser()
    arguments.add_argument("--group", type=lambda text: text.encode().decode("unicode_escape"))
    arguments.add_argument("--tick", type=float, default=0.1)
    arguments.add_argument("--gap", type=float, default=0.2)
    arguments.add_argument("--stall", type=float, default=10.0)
    arguments.add_argument("--close", type=float, default=1.0)
    arguments.add_argument("--admission", choices=["manual"])
    given = arguments.parse_args()
    logging.basicConfig(level=logging.DEBUG)
    reconnecting.ABSENT_S = reconnecting.TICK_S = given.tick
    reconnecting.GAP_S = given.gap
    reconnecting.CLOSE_S_MAX = group_member.CLOSE_S_MAX = given.close
    sender.STALL_S_MAX = given.stall
    admitted = trio.Semaphore(0)

    async def admission():
        if given.admission:
            _say(asks=True)
            await admitted.acquire()

    group = CpgGroup(given.group.encode(), _say_events, admission=admission)
    trio.run(_Process(group, admitted).run)


class _Process:
    def __init__(self, group, admitted):
        self._group = group
        self._admitted = admitted
        self._lag_s = 0.0
        self._running = trio.CancelScope()
        self._ended = trio.Event()

    async def run(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_group)
            nursery.start_soon(self._measure_lag)
            async for line in _lines():
                await self._obey(json.loads(line))
            nursery.cancel_scope.cancel()

    async def _run_group(self):
        with self._running:
            await self._group.run()
        self._ended.set()

    async def _measure_lag(self):
        while True:
            due_s = trio.current_time() + TICK_S
            await trio.sleep_until(due_s)
            self._lag_s = max(self._lag_s, trio.current_time() - due_s)

    async def _obey(self, order):
        match order["do"]:
            case "send":
                for text in order["messages"]:
                    self._group.multicast(text.encode().ljust(order.get("pad", 0), b"."))
                _say(done="send")
            case "leave":
                self._group.leave(permanently=order["permanently"])
            case "admit":
                self._admitted.release()
            case "lag":
                _say(lag_s=self._lag_s)
                self._lag_s = 0.0
            case "traffic":
                traffic = self._group.sender
                _say(traffic={"sent": traffic.sent, "retries": traffic.retries})
            case "cancel":
                began_s = trio.current_time()
                self._running.cancel()
                await self._ended.wait()
                _say(cancelled_in_s=trio.current_time() - began_s)


async def _lines():
    stream = trio.lowlevel.FdStream(sys.stdin.fileno())
    buffer = b""
    async for chunk in stream:
        *lines, buffer = (buffer + chunk).split(b"\n")
        for line in lines:
            yield line


def _say_events(events):
    short = [
        replace(event, data=_short(event.data))
        if isinstance(event, Delivered | SendFailed)
        else event
        for event in events
    ]
    _say(events=pickle.dumps(short).hex())


def _short(data):
    """Return the text without its padding, plus its size in bytes if there was any."""
    text = data.rstrip(b".")
    return text if len(text) == len(data) else b"%s+%d" % (text, len(data))


def _say(**what):
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
