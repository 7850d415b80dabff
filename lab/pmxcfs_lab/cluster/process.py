"""`Process`, a test's handle for one of the user's programs on a node."""

import os
import re
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Self

from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.own_services import READY_WITHIN_S, OwnService
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.node import programs
from pmxcfs_lab.node.log_stamps import without_stamps
from pmxcfs_lab.provider import Completed, Service

ALIVE = (programs.STARTING, programs.UP, programs.STOPPING, "frozen")


class Process:
    """A program of yours on one node, from `Lab.spawn` or `Lab.service`.

    It includes all processes that the program has started. A `with` block stops it at its end.
    If it exits by itself and the test does not call `wait`, the test fails.
    """

    def __init__(
        self, lab: Cluster, node: str, name: str, ready_within_s: float = READY_WITHIN_S
    ) -> None:
        self.node = node
        self.name = name
        self._lab = lab
        self._ready_within_s = ready_within_s

    def __repr__(self) -> str:
        return f"<Process {self.name} on {self.node}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lab.end_fault(self._stop_unless_off)

    @property
    def state(self) -> str:
        """The state as `status` shows it, such as "up", "frozen" or "exited with status 7"."""
        self._lab.before_use()
        return own_services.states(self._lab.provider, self.node).get(self.name, "unknown")

    @property
    def is_running(self) -> bool:
        """Whether it has been started and has not ended. A frozen program is running."""
        return self.state in ALIVE

    @property
    def log(self) -> str:
        """All that it has written to stdout and stderr, also before restarts."""
        path = own_services.log_of(self._lab.provider, self.node, self.name)
        text = without_stamps(path.read_text(errors="replace")) if path else ""
        return re.sub(r"(?m)^--- lab: .*\n", "", text)

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL after 10 s. Wait until it has exited."""
        self._lab.stop(self.node, self.name)

    def kill(self) -> None:
        """Send SIGKILL, and wait until it has exited."""
        self._lab.kill(self.node, self.name)

    def freeze(self) -> None:
        """Send SIGSTOP."""
        self.signal("SIGSTOP")

    def resume(self) -> None:
        """Send SIGCONT."""
        self.signal("SIGCONT")

    def signal(self, name: str) -> None:
        """Send a signal, such as "SIGHUP"."""
        self._lab.signal(self.node, self.name, name)

    def start(self) -> None:
        """Start it again unless it is running, even without /etc/pve. Wait for its `ready`."""
        self._lab.start(self.node, self.name)
        self._wait_until_ready()

    def restart(self) -> None:
        """Stop it and start it."""
        self.stop()
        self.start()

    def wait(self, *, within_s: float = SETTLED_WITHIN_S) -> Completed:
        """Wait until it has ended, and return its exit status and the last MiB of its output.

        This declares the exit as expected.
        """
        self._lab.before_use()
        own_services.choose(self._lab.provider, self.node, self.name)
        return own_services.wait_for_exit(self._lab.provider, self.node, self.name, within_s)

    def wait_for_log(
        self, text: str | re.Pattern[str], *, within_s: float = SETTLED_WITHIN_S
    ) -> str:
        """Wait until it has printed this text, as `Lab.wait_for_log` does. Return the line."""
        return self._lab.wait_for_log(self.node, text, service=self.name, within_s=within_s)

    def _wait_until_ready(self) -> None:
        if own_services.has_ready_command(self._lab.provider, self.node, self.name):
            provider = self._lab.provider
            own_services.require_ready(provider, self.node, self.name, self._ready_within_s)

    def _stop_unless_off(self) -> None:
        if self.node in self._lab.running():
            self.stop()


def spawn(
    lab: Cluster,
    node: str,
    argv: Sequence[str],
    name: str | None,
    directory: str,
    environment: Mapping[str, object],
    ready: str | None,
    ready_within_s: float,
    restart: bool,
) -> Process:
    """Implement `Lab.spawn`."""
    taken = [*Service, "all", *own_services.states(lab.provider, node)]
    if name is None:
        stem = re.sub(r"[^A-Za-z0-9_]+", "-", os.path.basename(argv[0])).strip("-_")[:50]  # noqa: PTH119
        names = (f"{stem or 'process'}{f'-{number}' if number > 1 else ''}" for number in count(1))
        name = next(each for each in names if each not in taken)
    own_services.require_name(name)
    if name in taken:
        advice = "Choose another name, or start that one again."
        raise LabError(f'{node} already has a service or process named "{name}".', advice)
    for variable in environment:
        own_services.require_variable(variable)
    variables = {key: str(value) for key, value in environment.items()}
    service = OwnService(name, "", directory, variables, (node,), ready, ready_within_s, restart)
    own_services.launch(lab.provider, node, service, argv)
    lab.note(f"started {name} on {node}")
    process = Process(lab, node, name, ready_within_s)
    if ready:
        own_services.require_ready(lab.provider, node, name, ready_within_s)
    return process


def find(lab: Cluster, node: str, name: str) -> Process:
    """Implement `Lab.service`."""
    if name in (*Service, "all"):
        raise LabError(f'"{name}" is not one of your programs.', "Use the lab's own methods.")
    own_services.choose(lab.provider, node, name)
    limits = {each.name: each.ready_within_s for each in own_services.stored(lab.provider)}
    return Process(lab, node, name, limits.get(name, READY_WITHIN_S))
