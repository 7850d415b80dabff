"""A lab's state on the host: its paths, its stored plan (lab.json), and its lock."""

import os
import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.node.paths import BINDS
from pmxcfs_lab.plan import Plan

IS_ROOT = os.geteuid() == 0
"""Whether the caller is root. If not, labs are stored in its home, and use a user namespace."""

_USER_STATE_HOME = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state").expanduser()
# Not XDG_RUNTIME_DIR: that differs between a user's sessions, and labs outlive a logout.
RUN_ROOT = Path("/run/pmxcfs-lab") if IS_ROOT else _USER_STATE_HOME / "pmxcfs-lab.run"
STATE_ROOT = (Path("/var/lib") if IS_ROOT else _USER_STATE_HOME) / "pmxcfs-lab"
if _elsewhere := os.environ.get("PMXCFS_LAB_STATE"):  # a nested kernel's /var/lib is the host's
    STATE_ROOT = Path(_elsewhere)
    RUN_ROOT = STATE_ROOT.with_suffix(".run")

LAB_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,31}")
"""The pattern for valid lab names. A lab's name is also its corosync cluster name."""

FENCES = "fences"
"""The file in a lab's run folder with a line "NODE UNIX-TIME" for each reset by a watchdog."""

NAME_BYTES_MAX = 100
LOCK_WAIT_S = 2.0
"""How long to wait for a lab's lock: children of a killed command may hold it briefly."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The paths of one lab: runtime files below /run, databases and logs below /var/lib."""

    lab: str
    run_root: Path = RUN_ROOT
    state_root: Path = STATE_ROOT

    def __post_init__(self) -> None:
        if LAB_NAME.fullmatch(self.lab) is None:
            example = "Use up to 32 lower-case letters, digits and dashes, for example LAB=two."
            raise LabError(f'"{self.lab}" is not a valid name for a lab.', example)

    @property
    def run(self) -> Path:
        """The folder for state that is invalid after a reboot: PID files, faults and link rules."""
        return self.run_root / self.lab

    @property
    def state(self) -> Path:
        """The folder with lab.json and a subfolder for each node."""
        return self.state_root / self.lab

    @property
    def record(self) -> Path:
        """The path of lab.json, which stores the `LabRecord`."""
        return self.state / "lab.json"

    def node_state(self, node: str) -> Path:
        """Return a node's persistent folder, with its database, logs and /etc/corosync."""
        return self.state / node

    def make_node_state(self, node: str) -> Path:
        """Create the host folder for a node's database, logs and configuration; return its path."""
        state = self.node_state(node)
        for folder in BINDS:
            (state / folder).mkdir(mode=0o755, parents=True, exist_ok=True)
        (state / "pve-cluster").chmod(0o750)
        return state

    @property
    def active_faults(self) -> Path:
        """The path of the file that lists the active faults."""
        return self.run / "faults.json"

    @property
    def events(self) -> Path:
        """The log of what was done to the lab since it was started or reset."""
        return self.run / "events.log"

    @property
    def mark(self) -> Path:
        """The file with the Unix time at which the lab was started or reset, or a test began."""
        return self.run / "mark"

    @property
    def timetable(self) -> Path:
        """The file that exists once the lab's switch has been given a timetable of faults."""
        return self.run / "timetable.begun"

    def intact_database(self, node: str) -> Path:
        """Return the copy of a node's database that exists while a fault has damaged it."""
        return self.run / f"{node}.intact.db"

    def stall_marker(self, node: str, fault: str) -> Path:
        """Return the file that exists while a fault makes a node wait for its disk."""
        return self.run / f"{node}.{fault}.stall"

    def is_stalled(self, node: str) -> bool:
        """Return whether a fault makes a node wait for its disk."""
        return any(self.run.glob(self.stall_marker(node, "*").name))

    def traced(self, node: str) -> Path:
        """Return the file that exists while a node's programs are traced for a fault at a call."""
        return self.run / f"{node}.traced"

    def link_process(self, name: str) -> Path:
        """Return the PID file for a process that keeps changing links. `heal` ends the process."""
        return self.run / f"{name}.link"

    @property
    def secrets(self) -> Path:
        """The folder with the root password and ssh key of nodes that boot an image."""
        return self.state / "secrets"

    def ports(self, node: str) -> Path:
        """Return the path of the JSON file that maps a node's ports to forwarded host ports."""
        return self.node_state(node) / "ports.json"

    def process(self, name: str) -> Path:
        """Return the PID file of the process that keeps the Linux namespaces of `name` alive.

        `name` is a node, or the lab's network switch.
        """
        return self.run / f"{name}.process"

    def recorded_processes(self) -> list[str]:
        """Return the sorted names of this lab's processes that have a PID file, running or not."""
        return sorted(path.stem for path in self.run.glob("*.process"))


def existing_labs(state_root: Path = STATE_ROOT, run_root: Path = RUN_ROOT) -> list[str]:
    """Return the sorted names of all labs that have any files on this host."""
    roots = [root for root in (state_root, run_root) if root.is_dir()]
    found = {path.name for root in roots for path in root.iterdir() if path.is_dir()}
    return sorted(name for name in found if LAB_NAME.fullmatch(name))


@dataclass(frozen=True, slots=True)
class LabRecord:
    """The content of lab.json: a lab's nodes, settings and backend, and whether setup finished."""

    plan: Plan
    provider: str
    is_complete: bool  # whether `up` has started every node once; if not, `up` recreates the lab
    is_owned: bool = False  # whether the lab belongs to a process, such as a test run
    asked: Plan | None = None  # the original plan, if nodes have joined or left since

    def write(self, path: Path) -> None:
        """Write this record to `path` as JSON, atomically."""
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        new = path.with_suffix(".new")
        new.write_bytes(msgspec.json.format(msgspec.json.encode(self)) + b"\n")
        new.rename(path)


def read_record(path: Path) -> LabRecord | None:
    """Read lab.json. Return None if it is missing or invalid, as in a half-removed lab."""
    try:
        stored = path.read_bytes()
        record = msgspec.json.decode(stored, type=LabRecord)
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    if b'"strict"' not in stored:  # written by a release without that setting
        options = replace(record.plan.options, strict=False)
        return replace(record, plan=replace(record.plan, options=options))
    return record


def require_record(layout: Layout) -> LabRecord:
    """Read a lab's lab.json, even if the lab was not fully created.

    If there is no such lab, raises a LabError that lists the existing labs.
    """
    record = read_record(layout.record)
    if record is None:
        others = ", ".join(existing_labs(layout.state_root, layout.run_root))
        advice = f"These labs exist: {others}." if others else "`pmxcfs-lab up` starts one."
        raise LabError(f'There is no lab "{layout.lab}".', advice)
    return record


def claim(path: Path) -> socket.socket | None:
    """Try to acquire a host-wide lock on a resource, such as a lab's state folder.

    `path` identifies the resource. It only serves as the lock's name, and need not exist.

    Return an abstract Unix socket that holds the lock, or None if the lock is already held. The
    lock is released when all processes that have this socket have closed it or exited.
    """
    claimed = socket.socket(socket.AF_UNIX)
    try:
        claimed.bind(f"\0{str(path)[-NAME_BYTES_MAX:]}")  # an abstract socket, which needs no file
    except OSError:
        claimed.close()
        return None
    return claimed


@contextmanager
def lab_lock(path: Path, within_s: float = LOCK_WAIT_S) -> Iterator[int]:
    """Hold the lock for creating or removing a lab, and yield the lock's file descriptor.

    If a child process inherits the descriptor, the lock is held until the child closes it too.
    """
    deadline_s = time.monotonic() + within_s
    while (claimed := claim(path)) is None:
        if time.monotonic() > deadline_s:
            raise LabError(
                "Another command is creating or removing this lab.",
                "Wait for it to finish, or choose another lab with LAB=name.",
            )
        time.sleep(0.05)
    with claimed:
        yield claimed.fileno()
