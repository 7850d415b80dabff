"""Lets a test perform a run on its own cluster: the fixture `pmxcfs_run`."""

import secrets
import shlex
import shutil
from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from pmxcfs_lab.errors import LabError, did_you_mean
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.labfile.loading import LabFile
from pmxcfs_lab.runs import verdicts
from pmxcfs_lab.runs.checks import Check
from pmxcfs_lab.runs.run_data import read_recording
from pmxcfs_lab.runs.run_format import Run
from pmxcfs_lab.runs.runner import perform
from pmxcfs_lab.runs.scenario import BRISK, Scenario, find_scenario
from pmxcfs_lab.runs.story import story_text

SHOWN_MAX = 5


class Runner:
    """The fixture `pmxcfs_run`. Calling it performs a run on the test's cluster.

    `scenario` defaults to the section `run` of the cluster's lab file, or else to half a minute of
    random faults without the lab's own traffic. `checks` adds invariants: `Check` objects, or
    functions `test(lab, node)`. Other arguments replace fields of the `Scenario`, such as `faults`,
    `traffic` and `seconds`. Unless the verdict is "ok", the call raises AssertionError with the
    violations, the changes that led to them, and the seed.
    """

    def __init__(
        self, lab: Lab, file: LabFile, test: str, folder: Path, seed: int | None, databases: bool
    ) -> None:
        self._lab = lab
        self._file = file
        self._test = test
        self._folder = folder
        self._seed = seed
        self._databases = databases
        self._has_run = False

    def __call__(
        self,
        scenario: Scenario | str | None = None,
        *,
        seed: int | None = None,
        checks: Sequence[Check | Callable[[Lab, str], object]] = (),
        **changes: Any,  # noqa: ANN401  # fields of `Scenario`
    ) -> Run:
        """Perform the run, and return its result."""
        __tracebackhide__ = True
        if self._has_run:
            raise LabError("A cluster can only have one run.", "Parametrize the test instead.")
        chosen = self._scenario(scenario, checks, changes)
        lab = self._lab
        plan = lab.plan
        seed = next(
            each for each in (self._seed, seed, secrets.randbelow(10**6)) if each is not None
        )
        command = shlex.join(["pytest", self._test, f"--pmxcfs-seed={seed}"])
        binaries = {node.name: node.binary for node in plan.nodes}
        traffic = tuple(kind.title for kind in chosen.traffic)
        planned = Run(seed, plan.names, lab.provider.name, command, 0.0, binaries, traffic)
        self._has_run = True
        result = perform(
            chosen,
            planned,
            chosen.seconds,
            self._folder,
            lab,
            plan,
            print,
            programs=lab.programs(),
            databases=self._databases,
        )
        if result.verdict != "ok":
            raise AssertionError(self._explain(result))
        shutil.rmtree(self._folder)
        lab.start(plan.names)
        lab.wait()
        return result

    def _scenario(
        self,
        given: Scenario | str | None,
        checks: Sequence[Check | Callable[[Lab, str], object]],
        changes: dict[str, Any],
    ) -> Scenario:
        known = [each.name for each in fields(Scenario)]
        if unknown := sorted(changes.keys() - known):
            raise LabError(f'A run has no setting "{unknown[0]}".{did_you_mean(unknown[0], known)}')
        if not isinstance(checks, tuple | list):
            raise LabError(f"checks must be a list, not {checks!r}.")
        if given is None and self._file.spec.run:
            scenario = self._file.scenario(self._lab.plan)
        elif given is None:
            about = "Random faults, while your programs run."
            scenario = replace(BRISK, name=self._test.rpartition("::")[2], about=about, traffic=())
        else:
            scenario = find_scenario(given) if isinstance(given, str) else given
            scenario = scenario.with_checks(self._file.checks(self._lab.plan))
        more = [
            each if isinstance(each, Check) else Check(_name_of(each, number), each)
            for number, each in enumerate(checks, 1)
        ]
        return replace(scenario, **changes).with_checks(more)

    def _explain(self, run: Run) -> str:
        from pmxcfs_lab.runs.report import write_report  # its plots take a second to load

        findings = [*run.violations, *run.inconclusive]
        return "\n".join(
            [
                f"verdict: {run.verdict}, with the seed {run.seed}",
                *(verdicts.finding_line(each) for each in findings[:SHOWN_MAX]),
                *([verdicts.ADVICE] if run.verdict == "inconclusive" else []),
                *story_text(read_recording(self._folder)),
                f"to repeat it: {run.command}",
                f"report: {write_report(self._folder)}",
            ]
        )


def _name_of(function: object, number: int) -> str:
    name = str(getattr(function, "__name__", ""))
    return name if name.isidentifier() else f"check-{number}"
