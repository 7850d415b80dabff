"""Starts the tracer in the background, and answers the lab's requests until no rule is left."""

import fcntl
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from pmxcfs_lab.node import control
from pmxcfs_lab.node.calls import PID_FILE, SOCKET
from pmxcfs_lab.node.calls.rules import Rule, Rules
from pmxcfs_lab.node.calls.threads import ARCHITECTURES, Architecture
from pmxcfs_lab.node.calls.tracer import Tracer
from pmxcfs_lab.node.paths import AGENT_FOLDER

POLL_S = 0.01
"""How often the tracer looks for requests, and for processes that have entered the node."""

IDLE_S_MAX = 60.0
"""How long a new tracer waits for its first rule."""

ATTACH_TRIES = 20
"""A process can refuse briefly: while it changes its user, or while the previous tracer exits."""


class Server:
    """Serves the traced threads and the lab's requests, in one thread as ptrace requires."""

    def __init__(self, architecture: Architecture, listener: socket.socket) -> None:
        self._listener = listener
        self._rules = Rules(architecture)
        self._tracer = Tracer(architecture, self._rules.begin)
        self._idle_until_s = time.monotonic() + IDLE_S_MAX

    def run(self) -> None:
        """Return when the last rule is gone. The kernel detaches all threads at the exit."""
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])
        self._listener.setblocking(False)
        poll_at_s = 0.0
        while self._is_needed() or not self._tracer.may_end:
            if not self._tracer.handle_stops():
                signal.sigtimedwait([signal.SIGCHLD], POLL_S)
            if time.monotonic() >= poll_at_s and self._is_needed():
                self._tracer.attach()
                self._answer()
                self._tracer.watch(is_needed=self._rules.need_calls)
                poll_at_s = time.monotonic() + POLL_S

    def _is_needed(self) -> bool:
        return bool(self._rules.by_key) or time.monotonic() < self._idle_until_s

    def _answer(self) -> None:
        with suppress(BlockingIOError), self._listener.accept()[0] as connection:
            control.reply(connection, lambda: self._perform(*control.read(connection)))

    def _perform(self, verb: str, arguments: dict[str, Any]) -> object:
        """Add or remove a rule. Return the calls that each rule has hit."""
        if verb == "add":
            self._idle_until_s = 0.0
            if refusal := self._attach_to_all():
                return {"refusal": refusal}
            self._rules.add(Rule(**arguments))
            self._tracer.watch(is_needed=True)
        elif verb == "remove":
            self._rules.by_key.pop(arguments["key"], None)
            self._tracer.release(arguments["key"])
        return {"hits": {key: rule.hits for key, rule in self._rules.by_key.items()}}

    def _attach_to_all(self) -> str | None:
        for _ in range(ATTACH_TRIES):
            self._tracer.attach()
            if not self._tracer.refused:
                return None
            self._tracer.handle_stops()
            time.sleep(POLL_S)
        return next(iter(self._tracer.refused.values()))


def main() -> None:
    """Return in the calling process once the tracer accepts requests."""
    machine = os.uname().machine
    if machine not in ARCHITECTURES:
        sys.exit(f"Faults at a call need x86-64 or arm64, not {machine}.")
    with Path(PID_FILE).open("a") as pid_file:
        fcntl.flock(pid_file, fcntl.LOCK_EX)  # the previous tracer may still be ending
        listener = control.listen(AGENT_FOLDER / SOCKET)
        pid_file.truncate(0)
        if pid := os.fork():
            pid_file.write(f"{pid}\n")
            return
        os.setsid()
        os.chdir("/")
        with Path(os.devnull).open() as nothing, (AGENT_FOLDER / "calls.err").open("a") as log:
            for source, target in ((nothing, 0), (log, 1), (log, 2)):
                os.dup2(source.fileno(), target)
        try:
            Server(ARCHITECTURES[machine], listener).run()
        finally:
            pid_file.truncate(0)


main()
