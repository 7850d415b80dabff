"""The format of a run's folder.

docs/lab.md lists the files. All times `t` are seconds since the run's start. Folders of earlier
labs lack what was added since.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar

import msgspec

from pmxcfs_lab.errors import LabError

FORMAT: Literal[1] = 1

RUN = "run.json"  # a `Run`
HISTORY = "history.jsonl"  # a `CallEvent` a line
OBSERVATIONS = "observations.jsonl"  # an `Observation` a line
FAULTS = "faults.jsonl"  # a `FaultEvent` a line
FINAL = "final.json"  # a `Final`
NODES = "nodes"
CAPTURE = "capture.pcap"
REPORT = "report.html"

VALUES_OF = "values of {node}"
"""The view in `final.json` that has what a node knows of the values that this one published."""

Seconds = Annotated[float, msgspec.Meta(ge=0)]
Count = Annotated[int, msgspec.Meta(ge=0)]
Verdict = Literal["ok", "violated", "aborted"]
Phase = Literal["invoke", "ok", "fail", "unknown"]
FaultPhase = Literal["inject", "heal", "refused"]

Record = TypeVar("Record")


@dataclass(frozen=True, slots=True)
class Violation:
    """An invariant that did not hold."""

    validator: str  # which one
    t: Seconds  # the moment it shows
    text: str  # one sentence for people
    node: str | None = None  # where, if it is one node's
    op: Count | None = None  # number of the call that shows it, if one does


@dataclass(frozen=True, slots=True)
class Examined:
    """How often an invariant was examined."""

    validator: str
    about: str  # the invariant in one sentence
    examined: Count  # 0: the run says nothing about it
    excused: Count = 0  # so many things no promise covers
    violated: Count = 0


@dataclass(frozen=True, slots=True)
class Run:
    """A run: what was run, and its result."""

    seed: int  # chose faults and traffic
    nodes: tuple[str, ...]  # their names, in order
    provider: str
    command: str  # the line to repeat it
    started_unix_s: float  # the moment that `t` counts from
    binaries: dict[str, str | None] = field(default_factory=dict)  # by node; None is ours
    traffic: tuple[str, ...] = ()  # names of the kinds
    duration_s: Seconds = 0.0  # 0 while it goes on
    verdict: Verdict = "aborted"  # also while it goes on, so that a run that was killed shows
    violations: tuple[Violation, ...] = ()  # in order of time
    invariants: tuple[Examined, ...] = ()
    format: Literal[1] = FORMAT  # of all files of the folder


@dataclass(frozen=True, slots=True)
class CallEvent:
    """One moment of a client's call: it begins (invoke), or ends with a result."""

    t: Seconds
    id: Count  # the call's number, the same at its begin and its end
    client: str  # who calls; one client has one call at a time
    node: str
    call: str  # "write", "rename", "mkdir", "read", ...
    path: str
    phase: Phase  # "unknown" is an end without an answer: it may have happened or not
    errno: str | None = None  # name of the error
    value: str | None = None  # what was written or read, as far as it is needed


@dataclass(frozen=True, slots=True)
class Observation:
    """What one node showed at one moment. None means that it could not be determined."""

    t: Seconds
    node: str
    members: tuple[int, ...] = ()  # node numbers of its group
    quorate: bool | None = None  # what decides about writes
    sync: str | None = None  # "synced", "update", ...
    leader: int | None = None  # node number
    tree_version: int | None = None
    up: dict[str, bool] = field(default_factory=dict)  # by service, whether it answers


@dataclass(frozen=True, slots=True)
class FaultEvent:
    """A fault began, ended, or could not be had."""

    t: Seconds
    event: FaultPhase
    fault: dict[str, Any]  # {"name": ..., and its fields}; equal at its inject and its heal
    virtual_t: float | None = None  # the time that the seed chose, also the seeded switch's
    frame: Count | None = None  # the seeded switch's frame number


@dataclass(frozen=True, slots=True)
class NodeAtTheEnd:
    """What a node showed once all faults had healed."""

    tree: dict[str, dict[str, Any]] = field(default_factory=dict)  # as `probe.tree_entries`
    views: dict[str, str] = field(default_factory=dict)  # texts that all nodes must show alike
    daemon_since_unix_s: float | None = None  # when its daemon was started, as that says itself
    rows: str | None = None  # digest of the rows of config.db, after a clean end of the daemon
    kept: dict[str, dict[str, str]] = field(default_factory=dict)  # digests by path, by lost tree
    unmerged: tuple[str, ...] | None = None  # who has something to merge; None if it can't say


@dataclass(frozen=True, slots=True)
class Exit:
    """A service ended, however."""

    t: float  # when that was seen
    node: str
    service: str
    status: int  # 128 + N for signal N


@dataclass(frozen=True, slots=True)
class Final:
    """All nodes at the end."""

    t: float
    nodes: dict[str, NodeAtTheEnd]
    exits: tuple[Exit, ...] = ()  # of services, in order of time, but for clean ends
    not_settled: str | None = None  # why the nodes did not come to work as one


class RunWriter(ExitStack):
    """Writes a run's folder while it goes on; every line is on its way to disk when a call returns.

    Threads and processes may write to one folder: a line is one append to the file. A run without
    `finish` stays "aborted".
    """

    def __init__(self, folder: Path, run: Run) -> None:
        super().__init__()
        self.began_s = time.monotonic()  # the moment that `t` counts from
        self.folder = folder
        self._run = run
        if (folder / RUN).exists():
            raise LabError(f"{folder} contains a run already.", "Use another folder.")
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._files = {
                name: self.enter_context((folder / name).open("ab", buffering=0))
                for name in (HISTORY, OBSERVATIONS, FAULTS)
            }
            self._write_run(run)
        except OSError as error:
            raise LabError(f"{folder} cannot be written: {error.strerror}.") from error

    def now_s(self) -> float:
        """Return `t` for now."""
        return round(time.monotonic() - self.began_s, 6)

    def call(self, event: CallEvent) -> None:
        """Record a moment of a client's call."""
        self._append(HISTORY, event)

    def observed(self, observation: Observation) -> None:
        """Record what a node shows."""
        self._append(OBSERVATIONS, observation)

    def fault(self, event: FaultEvent) -> None:
        """Record that a fault began, ended or was refused."""
        self._append(FAULTS, event)

    def final(self, final: Final) -> None:
        """Record what the nodes showed in the end."""
        (self.folder / FINAL).write_bytes(msgspec.json.encode(final) + b"\n")

    def finish(
        self,
        verdict: Verdict,
        duration_s: float,
        violations: Iterable[Violation] = (),
        invariants: tuple[Examined, ...] = (),
    ) -> Run:
        """Write the result of the run, and return it."""
        in_order = tuple(sorted(violations, key=lambda violation: violation.t))
        run = replace(
            self._run,
            verdict=verdict,
            duration_s=duration_s,
            violations=in_order,
            invariants=invariants,
        )
        self._write_run(run)
        return run

    def _append(self, name: str, record: object) -> None:
        self._files[name].write(msgspec.json.encode(record) + b"\n")

    def _write_run(self, run: Run) -> None:
        """Store run.json atomically."""
        new = self.folder / f"{RUN}.new"
        new.write_bytes(msgspec.json.format(msgspec.json.encode(run), indent=2) + b"\n")
        new.rename(self.folder / RUN)


def read_run(folder: Path) -> Run:
    """Return what was run there; LabError if there is none, or its run.json is of no use."""
    text, path = _read_file(folder, RUN), str(folder / RUN)
    found = _decode(text, dict[str, Any], path).get("format", "none")
    if found != FORMAT:  # its fields we could not judge
        raise LabError(f"{path}: format {found}; this program reads format {FORMAT}.")
    return _decode(text, Run, path)


def read_final(folder: Path) -> Final:
    """Return what its nodes showed in the end; errors as `read_run`."""
    return _decode(_read_file(folder, FINAL), Final, str(folder / FINAL))


def _read_file(folder: Path, name: str) -> bytes:
    try:
        return (folder / name).read_bytes()
    except OSError as error:
        words = f"There is no run in {folder}: {name}: {error.strerror}."
        raise LabError(words, "Give the folder of a run.") from error


def read_history(folder: Path) -> Iterator[CallEvent]:
    """Return the moments of all calls, in the order they were recorded; errors as `read_run`."""
    return _read_lines(folder, HISTORY, CallEvent)


def read_observations(folder: Path) -> Iterator[Observation]:
    """Return what nodes showed, in the order it was recorded; errors as `read_run`."""
    return _read_lines(folder, OBSERVATIONS, Observation)


def read_faults(folder: Path) -> Iterator[FaultEvent]:
    """Return what happened to faults, in the order it was recorded; errors as `read_run`."""
    return _read_lines(folder, FAULTS, FaultEvent)


def _read_lines(folder: Path, name: str, record: type[Record]) -> Iterator[Record]:
    """Yield one record a line. A last line without its end was torn by a crash and is left out."""
    *lines, _ = _read_file(folder, name).split(b"\n")
    path = str(folder / name)
    for number, line in enumerate(lines, start=1):
        yield _decode(line, record, f"{path}, line {number}")


def _decode(text: bytes, record: type[Record], where: str) -> Record:
    try:
        return msgspec.json.decode(text, type=record)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        words = "It was not written by a run, or it is damaged."
        raise LabError(f"{where}: {error}", words) from error


def fault_events(folder: Path) -> list[FaultEvent]:
    """Return which faults began and ended, without measured times, which no two runs share."""
    return [replace(event, t=0.0) for event in read_faults(folder)]


def differences(first: Path, second: Path) -> Iterator[str]:
    """Yield the differences between a run and its repetition."""
    for one, other in zip_longest(fault_events(first), fault_events(second)):
        if one != other:
            yield f"the faults differ: {one}, then {other}"
            break
    verdicts = read_run(first).verdict, read_run(second).verdict
    if verdicts[0] != verdicts[1]:
        yield f"the verdicts differ: {verdicts[0]}, then {verdicts[1]}"
