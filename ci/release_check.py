"""Run the suites that a release must pass; see CONTRIBUTING.md.

Results are recorded for the content of the checked-out commit. So an interrupted check resumes
with the suites that have not passed, and a check of changed code starts from the beginning.
The longest suites also record each test, see tests/support/passed_tests.py.
Only the standard library is used, since this runs before ``make setup``.
"""

import argparse
import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from suites import PATIENCE, STAGES, SUITES

RESULTS = Path("build/release-check")

FILTERS = """
    MAKEFLAGS MAKELEVEL MFLAGS ARGS PYTEST_ADDOPTS KERNELS BINDINGS PARTS RELEASE PROVIDER VERSIONS
    SEED STEPS TURNS NODES ROUNDS PMXCFS_MYPYC PVE_HA_PACKAGE PMXCFS_PASSED_TESTS PMXCFS_REPEATABLE
    FIREWALL_IMAGE PAIRS OUT
"""
"""Variables that would make a suite run in part, or on other code. The suites do not get them."""

CLOSING_LINE = re.compile(r"^(?:=+ )?((?:\d+ \w+(?:, )?)+) in [\d.]+s", re.MULTILINE)
"""The last line of a run of pytest, such as ``3 passed, 1 skipped in 2.50s``."""

REPEATED = re.compile(r"^(?:Repeated:|ci: FLAKY:) +(tests/.*)", re.MULTILINE)
"""How a resumed suite and CI name a test that has failed before."""

FAILED = re.compile(r"^(?:FAILED|ERROR) (tests/.*?)(?: - .*)?$", re.MULTILINE)
"""A line of pytest's summary."""

COLOUR = re.compile(r"\x1b\[[\d;]*m")

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

Outcome = Literal["passed", "failed", "skipped"]


@dataclass(frozen=True)
class Result:
    """How the last of a suite's runs ended. The duration is that of all of them."""

    outcome: Outcome
    detail: str
    duration_s: float = 0
    runs: int = 0
    repeated: Sequence[str] = ()


class CheckoutChangedError(Exception):
    """No running suite has tested the content that the results belong to."""


def git(*arguments: str) -> str:
    """Return the output of a git command."""
    done = subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def checked_out_tree() -> str | None:
    """Return the hash of the checkout's content; None if it has uncommitted changes."""
    return None if git("status", "--porcelain") else git("rev-parse", "HEAD^{tree}")


def count_tests(output: str, outcome: str) -> int:
    """Add up the tests with an outcome, over all runs of pytest in a suite's output."""
    closing_lines = " ".join(CLOSING_LINE.findall(output))
    return sum(map(int, re.findall(rf"(\d+) {outcome}\b", closing_lines)))


def interrupt(*_: object) -> None:
    """Handle the first signal to stop. A further one would abandon the suites during clean-up."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def output_in(log: Path) -> str:
    """Return a suite's output as plain text."""
    return COLOUR.sub("", log.read_text(errors="replace"))


def judge(suite: str, status: int, output: str, log: Path) -> tuple[Outcome, str]:
    """Return the outcome of a suite's run, and the detail for the table."""
    if status != 0:
        return "failed", f"see {log}"
    if (skipped := count_tests(output, "skipped")) and not SUITES[suite].may_skip:
        return "skipped", f"{skipped} of its tests did not run: see {log}"
    passed = count_tests(output, "passed")
    if earlier := sum(map(int, re.findall(r"^Passed in earlier runs: (\d+)$", output, re.M))):
        return "passed", f"{passed + earlier} tests, {earlier} of them earlier"
    return "passed", f"{passed} tests" if passed else ""


def say(suite: str, text: str) -> None:
    """Print a line of progress, unless the terminal is gone."""
    with suppress(OSError):
        print(f"{time.strftime('%H:%M')} {suite}: {text}", flush=True)


@dataclass(frozen=True)
class Run:
    """A running suite, and those that follow it in its lane."""

    suite: str
    process: subprocess.Popen[bytes]
    log: Path
    began_s: float
    lane: Iterator[str]


class Check:
    """The runs and the recorded results for one content of the checkout."""

    def __init__(self, tree: str, *, is_whole: bool) -> None:
        """Open the results of the default check, or with ``is_whole`` those of ``--everything``."""
        self._tree, self._is_whole = tree, is_whole
        self._folder = RESULTS / (f"{tree[:12]}-everything" if is_whole else tree[:12])
        self._folder.mkdir(parents=True, exist_ok=True)
        self._running: dict[int, Run] = {}

    def result_of(self, suite: str) -> Result:
        """Return a suite's recorded result, or else why it has none."""
        try:
            return Result(**json.loads(self._record_of(suite).read_text()))
        except (FileNotFoundError, ValueError):  # a reset can leave an empty file
            missing = SUITES[suite].missing()
            return Result("skipped", f"needs {'; '.join(missing)}" if missing else "not run")

    def run(self, suites: Sequence[str]) -> None:
        """Run the suites that can run here and have not passed yet, and record their results."""
        due = [
            suite
            for suite in suites
            if not SUITES[suite].missing() and self.result_of(suite).outcome != "passed"
        ]
        # Some of the tests that only --everything runs need both cores.
        stages = [[list(SUITES)]] if self._is_whole else STAGES
        try:
            for lanes in stages:
                self._run_lanes([suite for suite in lane if suite in due] for lane in lanes)
            self._run_lanes([[suite for suite in due if self._repeatable(suite).exists()]])
        finally:
            self._stop()

    def _record_of(self, suite: str) -> Path:
        return self._folder / f"{suite}.{SUITES[suite].conditions()}.json"

    def _logs_of(self, suite: str) -> list[Path]:
        """Return the logs of all runs, also of the interrupted ones."""
        return list(self._folder.glob(f"{suite}.*.log"))

    def _repeatable(self, suite: str) -> Path:
        """Return the file that pytest writes if load can explain all failures of its run."""
        return self._folder.resolve() / f"{suite}.repeatable"

    def _run_lanes(self, lanes: Iterable[list[str]]) -> None:
        for lane in lanes:
            self._start_next(iter(lane))
        while self._running:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
            assert ended is not None  # only WNOHANG returns None
            run = self._running.pop(ended.si_pid)
            self._record(run, run.process.wait())
            self._start_next(run.lane)

    def _start_next(self, lane: Iterator[str]) -> None:
        if (suite := next(lane, None)) is None:
            return
        environment = {key: text for key, text in os.environ.items() if key not in FILTERS.split()}
        if SUITES[suite].is_resumable:
            self._repeatable(suite).unlink(missing_ok=True)
            environment["PMXCFS_REPEATABLE"] = str(self._repeatable(suite))
            passed = RESULTS.resolve() / f"{suite}.{SUITES[suite].conditions()}.passed"
            environment["PMXCFS_PASSED_TESTS"] = str(passed)
        log = self._folder / f"{suite}.{len(self._logs_of(suite)) + 1}.log"
        say(suite, f"running, with its output in {log}")
        with log.open("wb") as file:
            process = subprocess.Popen(
                SUITES[suite].argv(is_whole=self._is_whole),
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
            self._running[process.pid] = Run(suite, process, log, time.monotonic(), lane)

    def _record(self, run: Run, status: int) -> None:
        if checked_out_tree() != self._tree:
            raise CheckoutChangedError(run.suite)
        logs = self._logs_of(run.suite)
        output = output_in(run.log)
        earlier = "\n".join(output_in(log) for log in logs if log != run.log)
        result = Result(
            *judge(run.suite, status, output, run.log),
            duration_s=self.result_of(run.suite).duration_s + time.monotonic() - run.began_s,
            runs=len(logs),
            repeated=sorted({*FAILED.findall(earlier), *REPEATED.findall(f"{earlier}\n{output}")}),
        )
        self._record_of(run.suite).write_text(json.dumps(asdict(result)))
        say(run.suite, result.outcome)

    def _stop(self) -> None:
        for run in self._running.values():
            say(run.suite, "stopping, and waiting until it has cleaned up")
            with suppress(ProcessLookupError):
                os.killpg(run.process.pid, signal.SIGINT)
        for run in self._running.values():
            run.process.wait()


def print_missing(suites: list[str]) -> None:
    """Print what this machine lacks, and which suites cannot run for that."""
    blocked: dict[str, list[str]] = {}
    for suite in suites:
        for description in SUITES[suite].missing():
            blocked.setdefault(description, []).append(suite)
    print("Missing on this machine (see CONTRIBUTING.md):" if blocked else "Nothing is missing.")
    for description, names in blocked.items():
        print(f"  {description}: for {', '.join(names)}")


def print_table(results: dict[str, Result]) -> None:
    """Print a row for each suite and each repeated test, and the totals."""
    print(f"\n{'suite':16}{'result':9}minutes  runs")
    for suite, result in results.items():
        figures = f"{result.duration_s / 60:7.0f}{result.runs:6}"
        print(f"{suite:16}{result.outcome:9}{figures}  {result.detail}".rstrip())
        for test in result.repeated:
            print(f"{'':16}repeated {test}")
    outcomes = [result.outcome for result in results.values()]
    totals = (f"{outcomes.count(word)} {word}" for word in ("passed", "failed", "skipped"))
    print(f"\nSuites: {', '.join(totals)}.")
    if patience := os.environ.get(PATIENCE):
        print(f"All timeouts were multiplied by {PATIENCE}={patience}.")


def run_until_stopped(check: Check, suites: list[str]) -> None:
    """Run a check, and say how long it took or why it has stopped."""
    for number in STOP_SIGNALS:
        signal.signal(number, interrupt)
    began_s = time.monotonic()
    try:
        check.run(suites)
    except KeyboardInterrupt:
        print("Stopped. The same command resumes the check.")
    except CheckoutChangedError as suite:
        print(f"The checkout changed during {suite}, so its result does not count.")
    else:
        print(f"This run took {(time.monotonic() - began_s) / 60:.0f} minutes.")


def main() -> int:
    """Return 0 only if every suite has passed on this commit, and 2 if no check could begin."""
    parser = argparse.ArgumentParser(prog="make release-check", description=__doc__.split("\n")[0])
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"of {', '.join(SUITES)}")
    parser.add_argument("--dry-run", action="store_true", help="only show needs and results")
    parser.add_argument(
        "--everything", action="store_true", help="all tests in all settings, for over nine hours"
    )
    arguments = parser.parse_args()
    if unknown := [suite for suite in arguments.suites if suite not in SUITES]:
        parser.error(f"there is no suite {unknown[0]}: choose from {', '.join(SUITES)}")
    suites = arguments.suites or list(SUITES)
    print_missing(suites)
    if (tree := checked_out_tree()) is None:
        parser.exit(2, "A release is a commit: commit or stash what `git status` lists.\n")
    check = Check(tree, is_whole=arguments.everything)
    if not arguments.dry_run:
        with (RESULTS / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                parser.exit(2, "Another check is running in this checkout.\n")
            run_until_stopped(check, suites)
    results = {suite: check.result_of(suite) for suite in SUITES}
    print_table(results)
    return int(any(result.outcome != "passed" for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
