"""Takes a plan of ``restore`` or ``move-node`` from the screen to "done"."""

import os
import shlex
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import DATABASE_NAME, RUN_DIR, STATE_DIR, host_name
from pmxcfs.core.terminal.output import plural
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.run import Job, execute
from pmxcfs.tools.planner.plan import Plan
from pmxcfs.tools.restore import restore_points
from pmxcfs.tools.restore.database_swap import replace_host
from pmxcfs.tools.system.client import status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.wording.text import lines_of, names_of, stayed, summary_of_stayed


@dataclass(frozen=True, slots=True)
class Wording:
    """A command's words: what it is called in an error, its question, and its last line."""

    noun: str
    question: str
    done: str
    advice: str = ""
    """How to get what has stayed."""
    next_commands: Sequence[str] = ()
    source: str = ""
    """Where the versions come from."""
    shows_difference: bool = False
    repeats_revert: bool = False


@dataclass(frozen=True, slots=True)
class WhileRunning:
    """Writes a plan through the mount. ``prepare`` keeps the restore point."""

    job: Job
    mount: Mount
    prepare: Callable[[Plan, Dialogue], None]

    def write(self, plan: Plan, _dialogue: Dialogue) -> None:
        """Make the changes. Without any, this frees the locks of a killed run."""
        execute(plan, self.job, self.mount)


@dataclass(frozen=True, slots=True)
class WhileStopped:
    """Writes a plan's replacement, and restarts the services.

    Attributes:
        check_again: the guards for what may have changed while the operator read the plan.
        last_check: the guards that run just before the services stop.
        before_swap: runs once they have stopped.
    """

    check_again: Callable[[], object]
    last_check: Callable[[], None]
    keeps_restore_point: bool
    before_swap: Callable[[], None] = lambda: None

    def prepare(self, plan: Plan, dialogue: Dialogue) -> None:
        """Check again, and keep the restore point."""
        if not dialogue.assume_yes:
            self.check_again()
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # finish even if the ssh session ends
        os.chdir("/")  # the mount is about to go
        if self.keeps_restore_point:
            keep_restore_point(plan, dialogue)

    def write(self, plan: Plan, dialogue: Dialogue) -> None:
        """Replace the host's files, and say where the old ones are."""
        assert plan.replacement is not None
        kept = replace_host(plan.replacement, plan.changes, self.last_check, self.before_swap)
        _report_kept(kept, dialogue)


def question() -> str:
    """Return the question before a change through the mount."""
    is_cluster = status_of(RUN_DIR)["mode"] == "cluster"
    return "Change this on all nodes?" if is_cluster else f"Change this on {host_name()}?"


def carry_out(
    plan: Plan, method: WhileRunning | WhileStopped, wording: Wording, dialogue: Dialogue
) -> None:
    """Show, ask, keep a restore point, write and report. Raise CommandError unless all is done."""
    if wording.shows_difference:
        dialogue.show_difference(plan)
    dialogue.show(plan, wording.source)
    dialogue.result["stayed"] = stayed(plan.decisions)
    if wording.noun in ("restore", "revert"):
        dialogue.result["next"] = [*wording.next_commands]
    more = ["To do more:", *wording.next_commands] if wording.next_commands else []
    is_agreed = dialogue.agrees(wording.question)
    if is_agreed:
        method.prepare(plan, dialogue)
    if not dialogue.is_dry_run:
        method.write(plan, dialogue)
    if plan.failures:
        changes = plan.replacement.differences if plan.replacement else plan.changes
        made = plural(len(changes), "change")
        state = "would not be complete" if dialogue.is_dry_run else f"is not complete ({made} made)"
        subjects = names_of(each.subject for each in plan.failures)
        lines = [f"the {wording.noun} {state}: see the reasons above for {subjects or 'that'}"]
        if dialogue.as_json:  # a program only gets this sentence
            lines[:] = [f"the {wording.noun} {state}:", *(x for _, x in lines_of(plan.failures))]
        lines.append(_last_line(plan, wording, dialogue, is_done=False))
        raise CommandError("\n  ".join(filter(None, [*lines, *more])))
    if last_line := _last_line(plan, wording, dialogue, is_done=is_agreed):
        dialogue.say(last_line)
    for line in more:
        dialogue.say(line)


def _last_line(plan: Plan, wording: Wording, dialogue: Dialogue, *, is_done: bool) -> str:
    """Say what is done, what has stayed, and how to get that."""
    sentences = []
    staying = summary_of_stayed(plan.decisions)
    if is_done and staying:
        sentences.append(f"{wording.done}, except for {staying}")
    elif is_done:
        sentences.append(wording.done)
    elif staying:
        sentences.append(f"the {wording.noun} does not change {staying}")
    if wording.advice:
        sentences.append(wording.advice)
    if is_done and wording.repeats_revert:
        sentences.append(f"To revert: {dialogue.result['undo']}")
    return ". ".join(sentences)


def keep_restore_point(
    plan: Plan, dialogue: Dialogue, database: Path | None = None, *, is_revertible: bool = True
) -> None:
    """Keep a restore point, and name it at once, since the command may not reach its end."""
    changes = None if plan.replacement else plan.changes
    place = restore_points.keep(changes, database or STATE_DIR / DATABASE_NAME)
    command = shlex.join(["pmxcfs-ctl", "restore", "--revert", str(place)])
    dialogue.result |= {"kept": [str(place / DATABASE_NAME)], "undo": command}
    if is_revertible:
        dialogue.say(f"a restore point is kept. To revert: {command}")
    else:
        dialogue.say(f"a snapshot is kept in {place}")


def _report_kept(kept: list[Path], dialogue: Dialogue) -> None:
    """Say where the earlier state is, unless a restore point has the same."""
    dialogue.result["kept"] = [str(path) for path in kept]
    if "undo" not in dialogue.result:
        for path in kept:
            dialogue.say(f"the state before this restore is kept in {path}")
