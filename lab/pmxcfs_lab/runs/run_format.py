"""The file formats of the folder in which a fault-injection run is recorded.

docs/formats.md lists the files. Times `t` are seconds since the start. Folders written by
earlier releases lack the fields that were added since.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

import msgspec

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host import private

FORMAT: Literal[1] = 1

RUN = "run.json"  # a `Run`
HISTORY = "history.jsonl"  # one `CallEvent` per line
OBSERVATIONS = "observations.jsonl"  # one `Observation` per line
FAULTS = "faults.jsonl"  # one `FaultEvent` per line
STALLS = "stalls.jsonl"  # one `Stall` per line
CHANGES = "changes.jsonl"  # one `Change` per line, if an invariant was violated
FINAL = "final.json"  # a `FinalState`
NODES = "nodes"
CLIENTS = "clients"
CAPTURE = "capture.pcap"
REPORT = "report.html"

VALUES_OF = "values of {node}"
"""The key in `final.json` for a node's copy of the status values that `node` has published."""

CHANGES_MAX = 2000
LAST_CHANGE = "last change of"
HIT = "hit"
"""The action of a record that is no change: a fault at a call has struck, as `summary` says."""

Seconds = Annotated[float, msgspec.Meta(ge=0)]
Count = Annotated[int, msgspec.Meta(ge=0)]
Verdict = Literal["ok", "violated", "inconclusive", "aborted"]
Phase = Literal["invoke", "ok", "fail", "unknown"]
FaultPhase = Literal["inject", "heal", "refused"]

Record = TypeVar("Record")


@dataclass(frozen=True, slots=True)
class Violation:
    """A violation of an invariant, or a missed deadline that a stall of the host can explain."""

    validator: str  # the invariant's name
    t: Seconds  # when the violation became visible
    text: str  # a description in one sentence
    node: str | None = None  # the affected node, if there is only one
    op: Count | None = None  # the id of the call that revealed it, if any
    stalled_s: Seconds = 0.0  # the stalled time that can explain it; 0 for a real violation

    @property
    def is_inconclusive(self) -> bool:
        """Whether the host may be to blame instead of the cluster."""
        return self.stalled_s > 0


@dataclass(frozen=True, slots=True)
class Stall:
    """An interval in which the host did not run the lab ("frozen"), or delayed it ("starved")."""

    began_s: float
    ended_s: float
    stalled_s: Seconds  # how much of the interval was lost
    kind: Literal["frozen", "starved"]


@dataclass(frozen=True, slots=True)
class InvariantResult:
    """The result for one invariant in run.json: counts of checked items and of violations.

    Depending on the invariant, an item is a client call, a file, a lock or a log line.
    """

    validator: str
    about: str  # the invariant in one sentence
    examined: Count  # 0 if the run did not exercise the invariant
    excused: Count = 0  # items that no guarantee covers
    violated: Count = 0
    inconclusive: Count = 0  # missed deadlines that a stall of the host can explain


@dataclass(frozen=True, slots=True)
class Run:
    """The parameters and the result of a run, as stored in run.json."""

    seed: int  # determines the faults and the traffic
    nodes: tuple[str, ...]  # the names of the nodes, in order
    provider: str
    command: str  # the command line that repeats the run
    started_unix_s: float  # the origin of all times `t`
    binaries: dict[str, str | None] = field(default_factory=dict)  # daemon by node; None: default
    traffic: tuple[str, ...] = ()  # the names of the workloads
    duration_s: Seconds = 0.0  # 0 while the run is in progress
    verdict: Verdict = "aborted"  # "aborted" until the run finishes, in case it is killed
    violations: tuple[Violation, ...] = ()  # in chronological order
    invariants: tuple[InvariantResult, ...] = ()
    format: Literal[1] = FORMAT  # the format version of all files in the folder
    scenario: str = ""  # its name
    about: str = ""  # what happens in it
    node_ids: dict[str, int] = field(default_factory=dict)  # by name
    clients: dict[str, str] = field(default_factory=dict)  # those that must make a call: their node
    inconclusive: tuple[Violation, ...] = ()  # findings that a stall of the host can explain
    stalled_s: Seconds = 0.0  # the time that the host took away from the lab
    checks: tuple[str, ...] = ()  # the names of the user's own invariants
    own_clients: tuple[str, ...] = ()  # the user's clients, which may only fail because of a fault
    daemons: tuple[str, ...] = ()  # as `Lab.daemons` has described them at the start


@dataclass(frozen=True, slots=True)
class CallEvent:
    """The start ("invoke") or the end of a client's call."""

    t: Seconds
    id: Count  # identifies the call, and is the same in its start and end events
    client: str  # each client makes one call at a time
    node: str
    call: str  # "write", "rename", "mkdir", "read", ...
    path: str
    phase: Phase  # "unknown": the call ended, and may or may not have taken effect
    errno: str | None = None  # the name of the error, such as "EIO"
    value: str | None = None  # a short identifier of the content that was written or read


@dataclass(frozen=True, slots=True)
class Observation:
    """A sample of one node's state. None means that a value could not be determined."""

    t: Seconds
    node: str
    members: tuple[int, ...] = ()  # the ids of the nodes that this node lists as members
    quorate: bool | None = None  # without quorum, the node refuses writes
    sync: str | None = None  # the synchronisation state: "synced", "update", ...
    leader: int | None = None  # the id of the node whose tree won the last synchronisation
    tree_version: int | None = None
    up: dict[str, bool] = field(default_factory=dict)  # whether each service responds, by name
    ring: str | None = None  # the id of corosync's ring; None unless corosync is quorate


@dataclass(frozen=True, slots=True)
class FaultEvent:
    """The record that a fault was injected, was healed, or could not be injected in this lab."""

    t: Seconds
    event: FaultPhase
    fault: dict[str, Any]  # its name and parameters; equal in the inject and the heal event
    virtual_t: float | None = None  # the scheduled time, in the switch's virtual time if any
    frame: Count | None = None  # the number of the frame at which the lab's switch triggered this


@dataclass(frozen=True, slots=True)
class Change:
    """One change of an entry of /etc/pve."""

    t: float  # Unix time. In a run's folder, seconds since its start, or before it
    node: str
    program: str  # empty if unknown
    action: str
    path: str
    summary: str = ""  # what became of the content, or the new path of a rename

    @property
    def text(self) -> str:
        """The change in words, without its time and author."""
        return f"{self.action} {self.path}{f': {self.summary}' if self.summary else ''}"


@dataclass(frozen=True, slots=True)
class FinalNodeState:
    """The state of a node after all faults have healed."""

    tree: dict[str, dict[str, Any]] = field(default_factory=dict)  # see `probe.tree_entries`
    views: dict[str, str] = field(default_factory=dict)  # status views; must be equal on all nodes
    daemon_since_unix_s: float | None = None  # the start time that its daemon reports
    rows: str | None = None  # digest of the rows of config.db, after a clean shutdown
    kept: dict[str, dict[str, str]] = field(default_factory=dict)  # per kept tree: digests by path
    unmerged: tuple[str, ...] | None = None  # nodes with unmerged trees; None if unknown


@dataclass(frozen=True, slots=True)
class Exit:
    """The record that a service on a node, such as pmxcfs or corosync, exited for any reason."""

    t: float  # when the exit was detected
    node: str
    service: str
    status: int  # 128 + N for signal N


@dataclass(frozen=True, slots=True)
class FinalState:
    """The state of all nodes at the end of a run, as stored in final.json."""

    t: float
    nodes: dict[str, FinalNodeState]
    exits: tuple[Exit, ...] = ()  # unclean exits of services, in chronological order
    not_settled: str | None = None  # why the nodes did not converge
    # The nodes that were unreadable or out of sync when a wait that was mostly stalled gave up:
    late: tuple[str, ...] = ()
    stalled_s: Seconds = 0.0  # the stalled time that can explain `not_settled` and `late`


class RunWriter(ExitStack):
    """Writes a run's folder while the run is in progress. Lines are written unbuffered.

    Several threads and processes may write to one folder, since each line is a single append. The
    run's overall result (`verdict`) stays "aborted" until `finish` is called.
    """

    def __init__(self, folder: Path, run: Run, *, resumes: bool = False) -> None:
        super().__init__()
        self.began_s = time.monotonic()  # the origin of all times `t`
        self.folder = folder
        self._run = run
        if not resumes:
            require_no_run(folder)
        try:
            private.make_folder(folder)
            self._files = {
                name: self.enter_context(
                    open(folder / name, "ab", buffering=0, opener=private.opener)  # noqa: SIM115
                )
                for name in (HISTORY, OBSERVATIONS, FAULTS)
            }
            self._write_run(run)
        except OSError as error:
            raise LabError(f"{folder} cannot be written: {error.strerror}.") from error

    def start_clock(self) -> float:
        """Make this moment the start of the run, and return it by the monotonic clock."""
        self._run = replace(self._run, started_unix_s=time.time())
        self.began_s = time.monotonic()
        self._write_run(self._run)
        return self.began_s

    def now_s(self) -> float:
        """Return the seconds since the start of the run."""
        return round(time.monotonic() - self.began_s, 6)

    def call(self, event: CallEvent) -> None:
        """Record the start or end of a client's call."""
        self._append(HISTORY, event)

    def observed(self, observation: Observation) -> None:
        """Record a sample of a node's state."""
        self._append(OBSERVATIONS, observation)

    def fault(self, event: FaultEvent) -> None:
        """Record that a fault was injected, was healed, or could not be injected in this lab."""
        self._append(FAULTS, event)

    def stalls(self, stalls: Sequence[Stall]) -> None:
        """Record all stalls of the host."""
        lines = [msgspec.json.encode(stall) + b"\n" for stall in stalls]
        private.write(self.folder / STALLS, b"".join(lines))
        stalled_s = round(sum(stall.stalled_s for stall in stalls), 3)
        self._run = replace(self._run, stalled_s=stalled_s)

    def changes(self, changes: Iterable[Change]) -> None:
        """Record changes in /etc/pve whose times are Unix times."""
        timed = (replace(one, t=round(one.t - self._run.started_unix_s, 3)) for one in changes)
        lines = [msgspec.json.encode(one) + b"\n" for one in timed]
        private.write(self.folder / CHANGES, b"".join(lines))

    def final(self, final: FinalState) -> None:
        """Record the final state of all nodes."""
        private.write(self.folder / FINAL, msgspec.json.encode(final) + b"\n")

    def finish(
        self,
        verdict: Verdict,
        duration_s: float,
        violations: Iterable[Violation] = (),
        invariants: tuple[InvariantResult, ...] = (),
    ) -> Run:
        """Store the run's result and findings in run.json, and return the updated `Run`."""
        in_order = sorted(violations, key=lambda violation: violation.t)
        run = replace(
            self._run,
            verdict=verdict,
            duration_s=duration_s,
            violations=tuple(each for each in in_order if not each.is_inconclusive),
            inconclusive=tuple(each for each in in_order if each.is_inconclusive),
            invariants=invariants,
        )
        self._write_run(run)
        return run

    def _append(self, name: str, record: object) -> None:
        self._files[name].write(msgspec.json.encode(record) + b"\n")

    def _write_run(self, run: Run) -> None:
        """Store run.json atomically."""
        new = self.folder / f"{RUN}.new"
        private.write(new, msgspec.json.format(msgspec.json.encode(run), indent=2) + b"\n")
        new.rename(self.folder / RUN)


def require_no_run(folder: Path) -> None:
    """Raise LabError if a folder contains a run."""
    if (folder / RUN).exists():
        raise LabError(f"{folder} contains a run already.", "Use another folder.")


def read_run(folder: Path) -> Run:
    """Read run.json. Raise LabError if it is missing, damaged or has another format version."""
    text = _read_file(folder, RUN)
    path = str(folder / RUN)
    found = _decode(text, dict[str, Any], path).get("format", "none")
    if found != FORMAT:  # checked first, since another format has other fields
        raise LabError(
            f"{path} has file format {found}, but this program only reads format {FORMAT}. "
            "Use the release of pmxcfs-lab that recorded the run."
        )
    return _decode(text, Run, path)


def read_final(folder: Path) -> FinalState:
    """Read final.json. Raise LabError if it is missing or damaged."""
    return _decode(_read_file(folder, FINAL), FinalState, str(folder / FINAL))


def _read_file(folder: Path, name: str) -> bytes:
    try:
        return (folder / name).read_bytes()
    except OSError as error:
        words = f"There is no run in {folder}: {name}: {error.strerror}."
        raise LabError(words, "Specify a folder that `pmxcfs-lab run` has written.") from error


def read_history(folder: Path) -> Iterator[CallEvent]:
    """Yield the call events in recorded order. Raise LabError if the file is missing or damaged."""
    return _read_lines(folder, HISTORY, CallEvent)


def read_observations(folder: Path) -> Iterator[Observation]:
    """Yield the recorded samples of node state, in order.

    Raise LabError if their file is missing or damaged.
    """
    return _read_lines(folder, OBSERVATIONS, Observation)


def read_faults(folder: Path) -> Iterator[FaultEvent]:
    """Yield the fault events in recorded order; LabError if their file is missing or damaged."""
    return _read_lines(folder, FAULTS, FaultEvent)


def read_stalls(folder: Path) -> Iterator[Stall]:
    """Yield the stalls of the host. Aborted runs and those of earlier releases have none."""
    if (folder / STALLS).exists():
        yield from _read_lines(folder, STALLS, Stall)


def read_changes(folder: Path) -> Iterator[Change]:
    """Yield the changes that led to the first violation, if they were recorded."""
    if (folder / CHANGES).exists():
        yield from _read_lines(folder, CHANGES, Change)


def _read_lines(folder: Path, name: str, record: type[Record]) -> Iterator[Record]:
    """Yield one record per line. Skip an incomplete last line, which a crash can leave."""
    *lines, _ = _read_file(folder, name).split(b"\n")
    path = str(folder / name)
    for number, line in enumerate(lines, start=1):
        yield _decode(line, record, f"{path}, line {number}")


def _decode(text: bytes, record: type[Record], where: str) -> Record:
    try:
        return msgspec.json.decode(text, type=record)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        words = "The file was not written by a run, or it is damaged."
        raise LabError(f"{where}: {error}", words) from error


def fault_events(folder: Path) -> list[FaultEvent]:
    """Return a run's fault events in a form that can be compared with those of another run.

    Each event keeps its scheduled time. Its actual time `t` varies between runs, and is set to 0.
    """
    return [replace(event, t=0.0) for event in read_faults(folder)]


def differences(first: Path, second: Path) -> Iterator[str]:
    """Compare the fault events and the verdicts (such as "ok" or "violated") of two runs.

    Yield one line for the first fault event that differs, and one if the verdicts differ. An
    inconclusive run neither confirms nor contradicts another run, so its verdict is not compared.
    """
    verdicts = read_run(first).verdict, read_run(second).verdict
    is_inconclusive = "inconclusive" in verdicts
    for one, other in zip_longest(fault_events(first), fault_events(second)):
        if is_inconclusive and None in (one, other):  # a stall may have ended that run early
            break
        if one != other:
            yield f"the faults differ: {one}, then {other}"
            break
    if verdicts[0] != verdicts[1] and not is_inconclusive:
        yield f"the verdicts differ: {verdicts[0]}, then {verdicts[1]}"
