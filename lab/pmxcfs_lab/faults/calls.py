"""Faults at a chosen call on /etc/pve, and the lock whose holder has died.

`node.calls` applies them, in a tracer that only runs on a node while one of them is active.
"""

import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from random import Random
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec import Meta

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.recovering import mounted
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, QUICK_POLL_S, wait_while
from pmxcfs_lab.faults.clients import LockName
from pmxcfs_lab.faults.fault import Fault, NodeFault
from pmxcfs_lab.host.locking import locked
from pmxcfs_lab.node import calls
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import Capability, on_all

CALLED_WITHIN_S = 30.0 * PATIENCE

Effective = Literal[
    "change",
    "open",
    "write",
    "truncate",
    "rename",
    "unlink",
    "mkdir",
    "rmdir",
    "fsync",
    "utime",
    "chmod",
    "chown",
]
Operation = Literal[Effective, "read", "stat", "list"]
Error = Literal[
    "EIO", "EACCES", "EPERM", "ENOSPC", "EFBIG", "EBUSY", "ENOTCONN", "ENOENT", "EEXIST", "EINTR"
]
Count = Annotated[int, Meta(ge=0, le=1_000_000)]

STALE_MARK = "priv/.lab-stale-"
"""With a lock's name, the folder that exists until that expired lock is freed."""

ABANDON = """
test -e /etc/pve/.version || { echo /etc/pve is not mounted >&2; exit 1; }
mkdir -p "$1" "$2" && taken=$(stat -c %Y "$1") || exit
[ "$taken" -le "$(date +%s)" ] || { echo "its time is in the future" >&2; exit 1; }
while [ "$(date +%s)" -le "$taken" ]; do sleep 0.05; done
echo "$taken"
"""
"""Makes sure that the lock $1 exists, and prints its mtime, which any later lock will exceed."""

EXPIRE = '[ "$(stat -c %Y "$1")" = "$3" ] && rmdir "$2" && rmdir "$1"'
"""Frees the lock $1 if it still has the mtime $3. Only the node that removes $2 does so."""


@dataclass(frozen=True, slots=True)
class Call:
    """A system call that a fault has hit."""

    op: str  # such as "rename"
    path: str  # with links resolved, as in /etc/pve/nodes/node1/qemu-server/100.conf
    pid: int  # as seen on the node
    program: str  # the name of that process


@dataclass(frozen=True, slots=True)
class CallFault(NodeFault):
    """A fault at a call hits the next matching system call of any program on a node.

    `path` is relative to /etc/pve, or absolute. In a pattern, `*` also matches slashes, but no
    status file such as `.members`. Links, open files and working directories are resolved. A
    rename matches by its source or its target. The default operation, `change`, stands for write,
    truncate, rename, unlink, mkdir, rmdir, and an open with O_TRUNC or O_EXCL.

    A fault that has hit no call is an error when it is healed, and when its test ends.

    While such a fault is active, the lab traces the node's programs with ptrace. It traces neither
    pmxcfs nor corosync. Until the fault has hit its calls, each system call takes longer. The start
    can interrupt `epoll_wait` with EINTR, as a freeze does. No debugger can attach meanwhile.

    Only 64-bit programs are seen, and no requests through io_uring or pmxcfs's IPC socket. A
    command from `docker exec` or `nsenter` can escape during its first 10 ms, unlike one from the
    lab. Containers need SYS_PTRACE, and Vagrant is not supported. These faults have never been run
    on arm64, or in a nested kernel.
    """

    needs_capability = Capability.CALLS
    disturbs_cluster = False

    path: str  # a file in /etc/pve, or a pattern such as priv/lock/*
    op: Operation = "change"
    program: str = ""  # only calls of this program or script
    skip: Count = 0  # how many matching calls pass first
    times: Count = 1  # how many calls are hit, or 0 for all
    share: Annotated[float, Meta(gt=0, le=1)] = 1.0  # the fraction of matching calls that count
    required: bool = True  # whether it is an error if no call was hit

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return a fault that hits some of a node's changes, and so each step of a save in turn."""
        node, share = chance.choice(plan.names), chance.choice((0.2, 0.3))
        return cls(node, "*", times=0, share=share, required=False)

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return ()

    def why_impossible(self, plan: Plan) -> str | None:
        path = PurePosixPath(self._pattern)
        if path.is_absolute() or not path.parts or ".." in path.parts:
            return f'"{self.path}" is not a path below /etc/pve.'
        return NodeFault.why_impossible(self, plan)

    def inject(self, lab: Cluster) -> None:
        selection = {"operation": self.op, "path": self._pattern, "program": self.program}
        counts = {"skip": self.skip, "times": self.times, "share": self.share}
        _add(lab, self.node, key=repr(self), **selection, **counts, **self._effect())

    def lapse(self, lab: Cluster) -> str | None:
        is_known = repr(self) in _hits(lab, self.node)
        return None if is_known else f"the tracer of {self.node} has ended, as in a reboot"

    def why_unused(self, lab: Cluster) -> str | None:
        if not self.required or self.calls(lab):
            return None
        return f"{self._nothing()}. If the program need not make that call, add required=false."

    def heal(self, lab: Cluster) -> None:
        _remove(lab, self.node, repr(self))
        self._record(lab).unlink(missing_ok=True)

    def calls(self, lab: Cluster) -> list[Call]:
        """Return the calls that the active fault has hit so far."""
        record = self._record(lab)  # it outlasts the tracer, if the test then cuts the power
        with locked(record):
            if hits := _hits(lab, self.node).get(repr(self)):
                record.write_bytes(msgspec.json.encode(hits))
            return (
                msgspec.json.decode(record.read_bytes(), type=list[Call]) if record.exists() else []
            )

    def wait_for_call(self, lab: Cluster, within_s: float = CALLED_WITHIN_S) -> Call:
        """Wait until the active fault has hit a call, and return the first one."""

        def reason() -> str | None:
            if self.calls(lab):
                return None
            if lapse := self.lapse(lab):
                raise LabError(f"The fault {self.name} can hit no call: {lapse}.")
            return self._nothing()

        hint = "Check the fields `op` and `path`: `strace -f -y` shows what a program calls."
        wait_while(reason, within_s, "No call was hit", hint, every_s=QUICK_POLL_S)
        return self.calls(lab)[0]

    def _effect(self) -> dict[str, str]:
        raise NotImplementedError

    def _record(self, lab: Cluster) -> Path:
        return lab.layout.run / f"{zlib.crc32(repr(self).encode()):08x}.hits"

    def _nothing(self) -> str:
        origin = f" by {self.program}" if self.program else ""
        skipped = f", after the first {self.skip}" if self.skip else ""
        return f"{self.node} saw no `{self.op}` of /etc/pve/{self._pattern}{origin}{skipped}"

    @property
    def _pattern(self) -> str:
        return str(PurePosixPath(self.path.removeprefix("/etc/pve/")))


@dataclass(frozen=True, slots=True)
class CallFails(CallFault):
    """The next matching call on a node fails, and has no effect."""

    name = "call_fails"
    error: Error = "EIO"

    def _effect(self) -> dict[str, str]:
        return {"effect": "fail", "error": self.error}


@dataclass(frozen=True, slots=True)
class CallUncertain(CallFault):
    """The next matching call on a node takes effect, but returns EIO.

    pmxcfs does that if it loses contact with the cluster during a change. A call that fails by
    itself keeps its own error, and does not count.
    """

    name = "call_uncertain"
    op: Effective = "change"

    def _effect(self) -> dict[str, str]:
        return {"effect": "lose_result"}


@dataclass(frozen=True, slots=True)
class CallHeld(CallFault):
    """The next matching call on a node waits until the fault is healed.

    With `when=after`, the call first succeeds, and only its return waits. Other threads and
    programs continue. Of all signals, only SIGKILL reaches the waiting thread.
    """

    name = "call_held"
    when: Literal["before", "after"] = "before"

    def _effect(self) -> dict[str, str]:
        return {"effect": f"hold_{self.when}"}


@dataclass(frozen=True, slots=True)
class StaleLock(Fault):
    """A lock has expired, as 120 s after its holder has died. The first unlock request frees it.

    A lock that does not exist is created first. The request is a `utime` with the mtime 0, from any
    node. The lock's mtime stays recent, since pmxcfs lets nobody backdate it.

    Random fault schedules never include this fault, because it would also break a lock in use.
    """

    name = "stale_lock"
    needs_capability = Capability.CALLS
    disturbs_cluster = False

    lock: LockName = field(default="file-user_cfg", metadata={"is_always_shown": True})
    node: str = "node1"  # the node that creates a missing lock

    def inject(self, lab: Cluster) -> None:
        taken = lab.run(self.node, "sh", "-c", ABANDON, "sh", *self._paths).decode().strip()
        self._mtime_file(lab).write_text(taken)
        rule = {"effect": "unlock", "operation": "utime", "path": f"priv/lock/{self.lock}"}
        command = ["sh", "-c", EXPIRE, "sh", *self._paths, taken]
        on_all(
            self._nodes(lab), lambda node: _add(lab, node, key=repr(self), command=command, **rule)
        )

    def heal(self, lab: Cluster) -> None:
        """Free the lock if no program has done so, and stop watching for requests."""
        on_all(lab.plan.names, lambda node: _remove(lab, node, repr(self)))
        with suppress(FileNotFoundError):
            taken = self._mtime_file(lab).read_text()
            script = f'{EXPIRE}; ! test -e "$2" || rmdir "$2"'
            for node in mounted(lab.provider, self._nodes(lab)):
                if lab.exec(node, "sh", "-c", script, "sh", *self._paths, taken):
                    break
            self._mtime_file(lab).unlink()

    def _nodes(self, lab: Cluster) -> list[str]:
        names = lab.plan.names if lab.plan.is_cluster else (self.node,)
        return [name for name in names if name in lab.running()]

    def _mtime_file(self, lab: Cluster) -> Path:
        return lab.layout.run / f"{lab.plan.node(self.node).node_id}.{self.lock}.stale"

    @property
    def _paths(self) -> tuple[str, str]:
        return f"/etc/pve/priv/lock/{self.lock}", f"/etc/pve/{STALE_MARK}{self.lock}"


def _add(lab: Cluster, node: str, **rule: Any) -> None:  # noqa: ANN401  # the fields of a `Rule`
    marker = lab.layout.traced(lab.plan.node(node).name)
    with locked(marker):
        if not _hits(lab, node):
            marker.unlink(missing_ok=True)
            lab.run(node, lab.interpreter, "-m", calls.__name__)
        marker.touch()
        refusal = lab.ask(node, "add", socket=calls.SOCKET, **rule).get("refusal")
    if refusal:
        raise LabError(f"The calls on {node} cannot be traced, because of {refusal}.")


def _remove(lab: Cluster, node: str, key: str) -> None:
    marker = lab.layout.traced(lab.plan.node(node).name)
    with locked(marker):
        if key in _hits(lab, node):
            remaining = lab.ask(node, "remove", socket=calls.SOCKET, key=key)["hits"]
        else:
            remaining = _hits(lab, node)
        if not remaining:
            marker.unlink(missing_ok=True)


def _hits(lab: Cluster, node: str) -> dict[str, list[object]]:
    """Return the calls that each of a node's rules has hit. Without a tracer there are no rules."""
    if lab.layout.traced(lab.plan.node(node).name).exists():
        with suppress(LabError):
            return dict(lab.ask(node, "hits", socket=calls.SOCKET)["hits"])
    return {}
