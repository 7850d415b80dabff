"""The user's own invariants: commands or functions that a run calls during and after its faults.

A fault can make any check fail, for example by unmounting /etc/pve under it. So a round only
counts if its node was fit for the check before it, and a failure only if the node is unchanged
after it.

A pipeline hides the failure of its first commands, as for a mistyped path, and only stderr tells.
A fault can make a correct command complain too, but not in every round: the last has no fault.
"""

import inspect
import re
import runpy
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from math import inf
from pathlib import Path
from traceback import extract_tb
from typing import Any, Literal, get_args

from pmxcfs_lab.cluster.observing import quick_statuses
from pmxcfs_lab.errors import LabError, LabTimeoutError, WaitTimeoutError
from pmxcfs_lab.eventually import PATIENCE, POLL_S, eventually
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import references
from pmxcfs_lab.provider import EXEC_WITHIN_S
from pmxcfs_lab.runs.host_stalls import StallMonitor
from pmxcfs_lab.runs.run_format import InvariantResult, Violation
from pmxcfs_lab.runs.validators.catalogue import BY_NAME

When = Literal["quorate", "always", "end"]

CANNOT_TELL = 75
"""The exit status with which a command skips a round: EX_TEMPFAIL of sysexits.h."""

PROGRAMS = "programs"
"""The validator name for an unexpected exit of one of the user's programs."""

RESERVED_NAMES = (*BY_NAME, PROGRAMS, "traffic", "faults", "host", "plant")
FUNCTION = re.compile(r"(.+\.py):(\w+)")
SAID_LINES_MAX = 5
SAID_CHARACTERS_MAX = 1000


@dataclass(frozen=True, slots=True)
class Check:
    """An invariant of yours, which a run checks on each node during and after its faults.

    `test` is a shell command that runs on the node, and fails unless its exit status is 0, or 75
    for "cannot tell now". Or it is a function `test(lab, node)` that runs on the host, and fails
    as for `eventually`: by an assertion, or by a false result.
    """

    name: str  # for the verdict and the report
    test: str | Callable[[Lab, str], object]  # a shell command, or a function
    on: tuple[str, ...] = ()  # its nodes; all if empty
    when: When = "quorate"  # while a node has quorum, "always" if it is mounted, or at the "end"
    every_s: float = 1.0  # the pause between two rounds
    within_s: float = 10.0  # the time limit of a command. At the "end", the time to become true
    directory: str = "/"  # the node's folder in which a command runs

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not re.fullmatch(r"\w[\w.-]{0,62}", self.name):
            advice = "Use up to 63 letters, digits, dashes and underscores."
            raise LabError(f"{self.name!r} is not a valid name for a check.", advice)
        if self.name in RESERVED_NAMES:
            raise LabError(f'The name "{self.name}" belongs to one of the lab\'s own invariants.')
        if self.when not in get_args(When):
            raise LabError(f"Check: when must be quorate, always or end, not {self.when!r}.")
        for key in ("every_s", "within_s"):
            value = getattr(self, key)
            if not isinstance(value, int | float) or not 0 < value < inf:
                raise LabError(f"Check: {key} must be a number of seconds, not {value!r}.")
        if not (isinstance(self.test, str) and self.test.strip()):
            try:
                inspect.signature(self.test).bind("lab", "node")  # type: ignore[arg-type]
            except (TypeError, ValueError):
                what = "a shell command, or a function with the parameters (lab, node)"
                raise LabError(f'The check "{self.name}" needs {what}.') from None
        object.__setattr__(self, "on", references(self.on))

    @property
    def about(self) -> str:
        """The command, or the first line of the function's docstring."""
        text = self.test if isinstance(self.test, str) else inspect.getdoc(self.test)
        return (text or "your function").strip().partition("\n")[0][:100]


def load_file(text: str) -> dict[str, Any]:
    """Run a Python file of the user, and return its names. LabError with the line of a mistake."""
    if not Path(text).is_file():
        raise LabError(f"There is no file {text}.")
    path = str(Path(text).resolve())
    sys.path.append(str(Path(path).parent))  # for the files beside it
    try:
        return runpy.run_path(path)
    except Exception as error:
        lines = [step.lineno for step in extract_tb(error.__traceback__) if step.filename == path]
        where = f"{text}, line {lines[-1]}" if lines else text
        kind = "" if isinstance(error, LabError) else f"{type(error).__name__}: "
        raise LabError(f"Cannot load {where}: {kind}{error}") from error


@cache  # a lab file's scenario is built several times
def load_function(file: str, name: str) -> Callable[[Lab, str], object]:
    """Return a function of a Python file."""
    function: Callable[[Lab, str], object] | None = load_file(file).get(name)
    if not callable(function):
        raise LabError(f'{file} has no function "{name}".')
    return function


@dataclass(slots=True)
class _Tally:
    passed: int = 0
    skipped: int = 0
    failures: list[Violation] = field(default_factory=list)
    unfinished: set[str] = field(default_factory=set)  # the nodes that still owe the last round
    has_passed_quietly: bool = False  # a command has exited with 0, and nothing on stderr
    complaint: str = ""  # the last output on stderr of a command that has exited with 0


@dataclass(frozen=True, slots=True)
class _Failure:
    said: str
    is_timeout: bool = False


_SKIPPED = _Failure("")


class Checker:
    """Runs each check on each of its nodes, in a thread of its own."""

    def __init__(
        self,
        lab: Lab,
        checks: Sequence[Check],
        now_s: Callable[[], float],
        had_fault_since: Callable[[float], bool],
        monitor: StallMonitor,
        on_failure: Callable[[Violation], None],
    ) -> None:
        """`on_failure` gets the first failure of each check, as soon as it happens."""
        self._lab = lab
        self._checks = checks
        self._now_s = now_s
        self._had_fault_since = had_fault_since
        self._monitor = monitor
        self._on_failure = on_failure
        self._tallies = {check.name: _Tally() for check in checks}
        self._counting = threading.Lock()
        self._is_over = threading.Event()
        self._is_aborted = False
        self._threads = [
            threading.Thread(target=self._watch, args=(check, node), daemon=True)
            for check in checks
            for node in lab.plan.select(check.on or None)
        ]

    def start(self) -> None:
        """Begin the rounds."""
        for thread in self._threads:
            thread.start()

    def abort(self) -> None:
        """End the rounds, and do not wait."""
        self._is_aborted = True
        self._is_over.set()

    def finish(self) -> None:
        """Run the last round of each check, now that all faults are healed."""
        self._is_over.set()
        longest_s = max((check.within_s for check in self._checks), default=0.0)
        deadline_s = time.monotonic() + 3 * longest_s * PATIENCE + EXEC_WITHIN_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        self.abort()
        for name, tally in self._tallies.items():
            is_violated = any(not each.is_inconclusive for each in tally.failures)
            if tally.complaint and not (tally.has_passed_quietly or is_violated):
                text = (
                    f'The check "{name}" wrote to stderr in every round, so it may have examined '
                    f"nothing: {tally.complaint}\nIf that is harmless, redirect it with 2>&1."
                )
                tally.failures.append(Violation(name, self._now_s(), text))

    def results(self) -> Iterator[InvariantResult]:
        """Yield the number of rounds of each check."""
        for check in self._checks:
            tally = self._tallies[check.name]
            stalled = sum(each.is_inconclusive for each in tally.failures)
            violated = len(tally.failures) - stalled
            examined = tally.passed + len(tally.failures)
            yield InvariantResult(
                check.name, check.about, examined, tally.skipped, violated, stalled
            )

    def violations(self) -> Iterator[Violation]:
        """Yield the first failure of each check, or that it has not had its last round."""
        for name, tally in self._tallies.items():
            if tally.failures:
                yield min(tally.failures, key=lambda each: (each.is_inconclusive, each.t))
            elif tally.unfinished:
                nodes = ", ".join(sorted(tally.unfinished))
                text = f'After the faults, the check "{name}" gave no result on {nodes}.'
                yield Violation(name, self._now_s(), text)

    def _watch(self, check: Check, node: str) -> None:
        tally = self._tallies[check.name]
        tally.unfinished.add(node)
        while not self._is_over.wait(check.every_s):
            if check.when != "end":
                self._count(check, node, self._round(check, node))
        deadline_s = time.monotonic() + check.within_s * PATIENCE
        while not self._is_aborted:
            failure = self._round(check, node)
            may_pass_later = failure is _SKIPPED or (failure and check.when == "end")
            if not may_pass_later or time.monotonic() > deadline_s:
                self._count(check, node, failure)
                if failure is not _SKIPPED:
                    tally.unfinished.discard(node)
                return
            time.sleep(min(check.every_s, 5 * POLL_S))

    def _round(self, check: Check, node: str) -> _Failure | None:
        began_s = self._now_s()
        before = self._condition(check, node)
        if before is None:
            return _SKIPPED
        failure = self._call(check, node)
        if failure is None or failure is _SKIPPED:
            return failure
        if failure.is_timeout and self._had_fault_since(began_s):
            return _SKIPPED
        return failure if self._condition(check, node) == before else _SKIPPED

    def _condition(self, check: Check, node: str) -> object:
        """Return what must stay the same during a round, or None if the node is not fit for it."""
        with suppress(LabError):
            [row] = quick_statuses(self._lab.provider, node, with_corosync=False)
            is_in_sync = row.quorate and row.sync in (None, "synced")
            if row.pmxcfs == "up" and (is_in_sync or (check.when == "always" and not row.quorate)):
                return row.quorate, row.members, self._lab.services(node)["pmxcfs"]["pid"]
        return None

    def _call(self, check: Check, node: str) -> _Failure | None:
        test = check.test
        try:
            if not isinstance(test, str):
                _call_function(test, self._lab, node)
                return None
            script = ('cd "$1" && exec sh -c "$2"', "sh", check.directory, test)
            done = self._lab.exec(node, "sh", "-c", *script, timeout_s=check.within_s * PATIENCE)
        except LabTimeoutError as error:
            said = (
                f"it did not finish within {check.within_s:g} s" if isinstance(test, str) else error
            )
            return _Failure(str(said), is_timeout=True)
        except BaseException as error:  # pytest's failures are no Exception
            return _Failure(_describe(error))
        if done.exit_status == CANNOT_TELL:
            return _SKIPPED
        if not done:
            return _Failure(_tail(done.stdout + done.stderr) or f"exit status {done.exit_status}")
        tally = self._tallies[check.name]
        if complaint := _tail(done.stderr):
            tally.complaint = complaint[:SAID_CHARACTERS_MAX]
        else:
            tally.has_passed_quietly = True
        return None

    def _count(self, check: Check, node: str, failure: _Failure | None) -> None:
        tally = self._tallies[check.name]
        with self._counting:
            if self._is_aborted:
                return
            if failure is None:
                tally.passed += 1
            elif failure is _SKIPPED:
                tally.skipped += 1
            else:
                said = failure.said[:SAID_CHARACTERS_MAX]
                text = f'The check "{check.name}" failed on {node}: {said}'
                began_s = time.monotonic() - check.within_s * PATIENCE
                is_late = failure.is_timeout or check.when == "end"
                stalled_s = round(self._monitor.dominating_s(began_s), 3) if is_late else 0.0
                tally.failures.append(
                    Violation(check.name, self._now_s(), text, node, None, stalled_s)
                )
                if len(tally.failures) == 1:
                    self._on_failure(tally.failures[0])


def _tail(output: bytes) -> str:
    return "\n".join(output.decode(errors="replace").strip().splitlines()[-SAID_LINES_MAX:])


def _call_function(test: Callable[[Lab, str], object], lab: Lab, node: str) -> None:
    """Call a function once, and raise AssertionError for a result that is no success."""
    try:
        eventually(partial(test, lab, node), within_s=0)
    except WaitTimeoutError as error:
        raise error.__cause__ or error from None


def _describe(error: BaseException) -> str:
    """Return an assertion's message, or else the error and the line that has raised it."""
    if isinstance(error, AssertionError | LabError) and str(error):
        return "\n".join(str(error).splitlines()[:SAID_LINES_MAX])
    step = extract_tb(error.__traceback__)[-1]
    where = f"{Path(step.filename).name}, line {step.lineno}"
    return f"{type(error).__name__}: {str(error) or step.line} ({where})"
