"""Asks systemd about a unit, and finds out from the journal why its last start has failed."""

import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from typing import Final

from pmxcfs.core.advice import Advice
from pmxcfs.core.corosync.running import run_tool
from pmxcfs.tools.system.logs import LogLine, journal

SYSTEMD = Path("/run/systemd/system")
UNIT_DIRECTORIES = tuple(
    Path(each, "systemd/system") for each in ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
)
LAST_WORDS_MAX: Final = 4
EARLY_S: Final = 3
"""On a busy host, a program's first lines can precede systemd's "Starting" by up to this long."""

NO_LIBRARY: Final = r"(lib[\w.+-]+): cannot open shared object file: No such file"
"""The dynamic loader's message, which Python repeats for an extension module."""


@dataclass(frozen=True, slots=True)
class MissingFile:
    """A program or library that a unit needs, and the installed package that should have it."""

    name: str
    package: str


def unit_properties(unit: str, *names: str) -> dict[str, str]:
    """Return what systemd says about a unit; nothing if it does not run or answer."""
    if not SYSTEMD.is_dir():
        return {}
    shown = run_tool("systemctl", "show", unit, f"--property={','.join(names)}") or ""
    return dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)


def has_unit(unit: str) -> bool:
    """Whether a unit is installed. If systemd does not run or answer, look for the unit's file."""
    if state := unit_properties(unit, "LoadState").get("LoadState"):
        return state != "not-found"
    return any((directory / unit).exists() for directory in UNIT_DIRECTORIES)


def failed_start(unit: str, program: str) -> list[str]:
    """Return the errors of a unit's last start; nothing if that has succeeded.

    The unit's properties cannot tell: reset-failed and each automatic restart clear them.
    """
    if not SYSTEMD.is_dir():
        return []
    of_unit = (f"UNIT={unit}.service", "_UID=0", "+", f"_SYSTEMD_UNIT={unit}.service")
    # The journal does not know the unit of a process that has exited at once.
    of_program = (f"SYSLOG_IDENTIFIER={program}", "_UID=0")
    return errors_of_last_start(journal("--boot", *of_unit, "+", *of_program, count=400))


def ordering_cycle(unit: str) -> list[str]:
    """Return the units of the cycle for which systemd has dropped a unit's start at boot.

    Return nothing if there was none, or if the unit has been started since.
    """
    started = "InactiveExitTimestampMonotonic"
    if unit_properties(unit, started).get(started) != "0":
        return []
    # Before the journal runs, systemd logs through the kernel, without the unit's name as a field.
    sources = ("_PID=1", "+", "_TRANSPORT=kernel", "SYSLOG_IDENTIFIER=systemd")
    lines = journal("--boot", "--grep=ordering cycle|Found dependency on", *sources, count=400)
    return cycle_in([line.text for line in lines], f"{unit}.service")


def cycle_in(messages: Sequence[str], unit: str) -> list[str]:
    """Return the units of the first cycle that systemd has broken by dropping a unit's start."""
    members: list[str] = []
    for message in messages:
        if "Found ordering cycle" in message:
            members = []
        members += re.findall(r"(\S+)/start\b", message)
        if f"Job {unit}/start deleted to break ordering cycle" in message:
            return [*dict.fromkeys(members)]
    return []


def dropped_at_boot(advice: Advice, unit: str, cycle: Sequence[str]) -> Advice:
    """Add the cause and the fix to the advice about a unit that an ordering cycle has kept down."""
    return replace(
        advice,
        sentence=f"{advice.sentence}: systemd did not start it at boot, to break an ordering cycle",
        details=(
            *advice.details,
            f"these units wait for each other: {', '.join(cycle)}",
            "this can happen at each boot until you remove the After= or Before= that closes the "
            "cycle. Look in drop-ins and in your own units first",
        ),
        checks=(f"systemctl cat -- {shlex.join(cycle)}",),
        fix=f"systemctl start {unit}",
    )


def errors_of_last_start(lines: Sequence[LogLine]) -> list[str]:
    """Return the errors of the last start that has an outcome in these lines of the journal."""
    attempts: list[list[LogLine]] = []
    for position, line in enumerate(lines):
        if line.source == "systemd" and line.text.startswith(("Starting ", "Dependency failed")):
            attempts.append(_early_lines(lines[:position], line))
        if attempts:
            attempts[-1].append(line)
    for attempt in reversed(attempts):
        of_systemd = [line.text for line in attempt if line.source == "systemd"]
        if any(text.startswith("Started ") for text in of_systemd):
            return []
        if any(text.startswith(("Failed to start", "Dependency failed")) for text in of_systemd):
            own = [line.text.removesuffix("#010") for line in attempt if line.source != "systemd"]
            return _errors_among(own) or of_systemd[:LAST_WORDS_MAX]
    return []


def _early_lines(before: Sequence[LogLine], start: LogLine) -> list[LogLine]:
    """Return the lines of a start's programs that the journal has filed before that start."""

    def is_early(line: LogLine) -> bool:
        return line.source != "systemd" and abs(start.time_s - line.time_s) <= EARLY_S

    return [*takewhile(is_early, reversed(before))][::-1]


def _errors_among(texts: Sequence[str]) -> list[str]:
    errors = [text for text in texts if re.search(r"\] crit: |^fuse: |^\w+Error: ", text)]
    return [*dict.fromkeys(errors or texts)][-LAST_WORDS_MAX:]


def missing_file(unit: str, last_words: Sequence[str]) -> MissingFile | None:
    """Return the unit's program, or the library that its last words name, if it is missing now."""
    command = unit_properties(unit, "ExecStart").get("ExecStart", "")
    program = re.search(r"path=(/\S+)", command)
    if program and not os.access(program[1], os.X_OK):
        return MissingFile(program[1], _package_of(program[1]))
    library = re.search(NO_LIBRARY, "\n".join(last_words))
    if library and not _is_installed(library[1]):
        return MissingFile(library[1], _package_of(f"*/{library[1]}"))
    return None


def _is_installed(library: str) -> bool:
    patterns = (f"lib/*-linux-*/{library}", f"lib/{library}", f"local/lib/{library}")
    return any(path.exists() for each in patterns for path in Path("/usr").glob(each))


def _package_of(pattern: str) -> str:
    """Return the package that has a file; nothing if there is none, or there are several."""
    listed = run_tool("dpkg-query", "--search", pattern) or ""
    owners = {*re.findall(r"(?m)^([a-z0-9][\w.+-]+)(?::\w+)?: /", listed)}
    return owners.pop() if len(owners) == 1 else ""


def missing_file_advice(program: str, missing: MissingFile) -> Advice:
    """Say how to get back a file without which a program cannot start."""
    sentence = f"{program} cannot start, because {missing.name} is missing or unusable"
    if not missing.package:
        hint = (
            "reinstall its package. An upgrade may have been interrupted, or may have removed "
            "the file"
        )
        checks = ("dpkg --audit", "tail -n 30 /var/log/dpkg.log")
        return Advice("missing-file", sentence, (hint,), checks)
    hint = (
        f"the file belongs to the package {missing.package}. Run pmxcfs-ctl explain again after "
        "you have reinstalled it"
    )
    fix = f"apt-get install --reinstall --no-remove {shlex.quote(missing.package)}"
    return Advice("missing-file", sentence, (hint,), fix=fix)


def unmasking(advice: Advice, unit: str, unit_file: str) -> Advice | None:
    """Add the cause and the fix to the advice about a stopped unit; None unless it is masked."""
    if not unit_file.startswith("masked"):
        return None
    unmask = "unmask --runtime" if unit_file.endswith("runtime") else "unmask"
    return replace(
        advice,
        sentence=f"{advice.sentence}: its unit is masked, so systemd refuses to start it",
        fix=f"systemctl {unmask} {unit} && systemctl start {unit}",
    )
