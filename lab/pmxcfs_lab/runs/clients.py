"""Starts and stops the processes of a workload's clients, and receives the calls that they make."""

import json
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict

from pmxcfs_lab.lab import Lab
from pmxcfs_lab.runs.collecting import PROGRAM
from pmxcfs_lab.runs.run_format import CallEvent
from pmxcfs_lab.runs.session import Order
from pmxcfs_lab.runs.text import FILES, LOCKS

KILLED_WITHIN_S = 1.0

SIGNAL_STATUS = 128
"""An exit status above this value means that a signal has killed the process."""

Client = tuple[subprocess.Popen[str], threading.Thread]
"""A client's process, and the thread that records its output."""


def make_folders(lab: Lab, node: str, orders: Sequence[Order], *more: str) -> None:
    """Create the folders in /etc/pve that clients expect, through the mount of `node`."""
    folders = [LOCKS, *more, *(f"{FILES}/{order.client}" for order in orders)]
    lab.run(node, "mkdir", "-p", *(f"/etc/pve/{folder}" for folder in folders))


def start(
    lab: Lab,
    order: Order,
    began_s: float,
    on_event: Callable[[CallEvent], None],
    on_crash: Callable[[Order], None] = lambda _: None,
) -> Client:
    """Start a client. The times of its events count from `began_s` on the monotonic clock."""
    words = json.dumps({**asdict(order), "began_s": began_s})
    argv = [lab.interpreter, "-m", PROGRAM, words]
    process = subprocess.Popen(
        lab.attach_argv(order.node, argv), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )

    def record() -> None:
        with process:
            for line in process.stdout or ():
                on_event(CallEvent(client=order.client, node=order.node, **json.loads(line)))
        if 0 < process.returncode < SIGNAL_STATUS:
            on_crash(order)

    thread = threading.Thread(target=record, daemon=True)
    thread.start()
    return process, thread


def stop(clients: Sequence[Client], within_s: float) -> None:
    """Tell clients to exit after their current call. Kill those that take over `within_s`."""
    for process, _ in clients:
        if process.stdin is not None:
            process.stdin.close()
    deadline_s = time.monotonic() + within_s
    for _, thread in clients:
        thread.join(max(0.0, deadline_s - time.monotonic()))
    for process, thread in clients:
        process.kill()
        thread.join(KILLED_WITHIN_S)
