"""Starts and stops the processes of a workload's clients, and receives the calls that they make."""

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from subprocess import PIPE
from typing import NamedTuple

from pmxcfs_lab.eventually import PATIENCE, POLL_S, wait_while
from pmxcfs_lab.host import private
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node.log_stamps import now
from pmxcfs_lab.runs.collecting import PROGRAM
from pmxcfs_lab.runs.host_stalls import StallMonitor
from pmxcfs_lab.runs.run_format import CallEvent
from pmxcfs_lab.runs.session import READY, Order
from pmxcfs_lab.runs.text import FILES, LOCKS

KILLED_WITHIN_S = 1.0
READY_WITHIN_S = 120.0 * PATIENCE

SIGNAL_STATUS = 128
"""An exit status above this value means that a signal has killed the process."""


class Client(NamedTuple):
    """A client's process, and the thread that records its output."""

    process: subprocess.Popen[str]
    thread: threading.Thread
    is_ready: threading.Event  # also set if it has exited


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
    log: Path = Path(os.devnull),
) -> Client:
    """Start a client. The times of its events count from `began_s` on the monotonic clock.

    What it prints goes to this process's stderr, and to `log`.
    """
    words = json.dumps({**asdict(order), "began_s": began_s})
    argv = lab.attach_argv(order.node, [lab.interpreter, "-m", PROGRAM, words])
    process = subprocess.Popen(
        argv,
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        text=True,
        errors="replace",
        start_new_session=True,  # after Ctrl-C, the end of its input stops it without a traceback
    )
    is_ready = threading.Event()

    def copy_errors() -> None:
        for line in process.stderr or ():
            sys.stderr.write(line)
            private.make_folder(log.parent)
            with open(log, "a", opener=private.opener) as file:
                file.write(f"{now()} {line}")

    def record() -> None:
        errors = threading.Thread(target=copy_errors, daemon=True)
        errors.start()
        with process:
            for line in process.stdout or ():
                if line == READY:
                    is_ready.set()
                else:
                    on_event(CallEvent(client=order.client, node=order.node, **json.loads(line)))
            errors.join()
        is_ready.set()
        if 0 < process.returncode < SIGNAL_STATUS:
            on_crash(order)

    thread = threading.Thread(target=record, daemon=True)
    thread.start()
    return Client(process, thread, is_ready)


def begin(clients: Sequence[Client], start_clock: Callable[[], float]) -> None:
    """Wait until the clients with `Order.waits` are ready. Then start the clock, and them."""

    def reason() -> str | None:
        late = sum(not client.is_ready.is_set() for client in clients)
        return f"{late} of them have not used their session yet" if late else None

    hint = "On a slow machine, set PMXCFS_LAB_PATIENCE=3."
    wait_while(reason, READY_WITHIN_S, "The clients were not ready", hint)
    began = f"{start_clock()}\n".encode()
    for process, _, _ in clients:
        with suppress(OSError, ValueError):  # it has exited
            if process.stdin is not None:
                os.write(process.stdin.fileno(), began)


def stop(clients: Sequence[Client], within_s: float, monitor: StallMonitor | None = None) -> None:
    """Tell clients to exit after their current call. Kill those that take over `within_s`.

    With a `monitor`, stalls of the host extend that time.
    """
    for process, _, _ in clients:
        if process.stdin is not None:
            process.stdin.close()
    began_s = time.monotonic()

    def remaining_s() -> float:
        if monitor is None:
            return began_s + within_s - time.monotonic()
        return monitor.remaining_s(began_s, within_s)

    for _, thread, _ in clients:
        while thread.is_alive() and (wait_s := remaining_s()) > 0:
            thread.join(max(wait_s, POLL_S))
    for process, thread, _ in clients:
        process.kill()
        thread.join(KILLED_WITHIN_S)
