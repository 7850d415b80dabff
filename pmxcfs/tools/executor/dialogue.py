"""Shows a plan, and asks the operator. All commands use this prompt."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from pmxcfs.core.errors import CommandError
from pmxcfs.core.terminal.output import command_with, notes, out, printable

if TYPE_CHECKING:  # pmxcfs-db only needs the prompt, and starts faster without the table
    from pmxcfs.tools.planner.decisions import Decision
    from pmxcfs.tools.planner.plan import FileChange, Plan


@dataclass(slots=True)
class Dialogue:
    """A command's options and its JSON result. With ``--json``, the text goes to stderr."""

    as_json: bool = False
    assume_yes: bool = False
    is_dry_run: bool = False
    result: dict[str, object] = field(default_factory=dict)

    def say(self, text: str) -> None:
        """Print a line, which may have names from untrusted files."""
        (notes if self.as_json else out).print(printable(os.fsencode(text)))

    def show(self, plan: "Plan", steps: Sequence["Decision | FileChange"] = ()) -> None:
        """Print the decisions, and then the steps, unless the command lists them by itself."""
        from pmxcfs.tools.wording import text as wording

        self.result |= {
            "steps": [wording.step_of(each) for each in steps],
            "notes": wording.notes_of(plan.decisions),
            "decisions": [wording.as_json(each) for each in plan.decisions],
            "changed": False,
        }
        for line in (*wording.text_of(plan.decisions), *wording.short_steps(steps)):
            self.say(line)

    def show_difference(self, plan: "Plan", *, is_whole: bool) -> None:
        """Print how the files change, if they are few. With ``--json``, that is in the result."""
        from pmxcfs.tools.diff import escaped, print_diff
        from pmxcfs.tools.wording import text as wording

        lines = [line for change in plan.changes for line in wording.difference_of(change)]
        self.result["diff"] = [escaped(line) for line in lines]
        if self.as_json:
            return
        if is_whole or len(plan.changes) <= wording.STEPS_MAX:
            print_diff(lines)
        else:
            self.say("to see the changed lines of a file, name only that file, or add --json")

    def agrees(self, question: str) -> bool:
        """Whether to carry out the steps that were shown. Fail if the operator declines."""
        if not self.result["steps"]:
            self.say("there is nothing to change")
        elif self.is_dry_run:
            self.say("dry run: nothing was changed")
        else:
            require_confirmation(question, assume_yes=self.assume_yes)
            self.result["changed"] = True
        return bool(self.result["changed"])


def ask_yes_no(question: str) -> bool | None:
    """Return the answer from standard input, or else from the terminal; None if there is none.

    A command that reads its data from standard input closes it first.
    """
    prompt = f"{question} [y/N] "
    has_input = sys.stdin is not None and not sys.stdin.closed
    if has_input and not sys.stdin.isatty():
        answer = _ask_on_stdin(prompt)
        print(printable(answer.strip()), file=sys.stderr, flush=True)  # as a terminal would
        if not answer and sys.stderr.isatty():
            answer = _ask_on_terminal(prompt)
    else:  # after "su -c", standard input is a terminal, but /dev/tty cannot be opened
        answer = _ask_on_terminal(prompt) or (_ask_on_stdin(prompt) if has_input else b"")
    return answer.strip().lower() in (b"y", b"yes") if answer else None


def require_confirmation(question: str, *, assume_yes: bool, override: str | None = None) -> None:
    """Fail unless the operator agrees, with ``--yes`` or at the prompt.

    If nobody answers, the error suggests ``override``, or else this command with ``--yes``.
    """
    answer = assume_yes or ask_yes_no(question)
    if answer is None:
        command = override or command_with("--yes")
        raise CommandError(f"there is no terminal, so nothing was changed. To confirm: {command}")
    if not answer:
        raise CommandError("nothing was changed")


def _ask_on_stdin(prompt: str) -> bytes:
    print(prompt, end="", file=sys.stderr, flush=True)
    try:
        return sys.stdin.buffer.readline(100)
    except OSError:  # nohup makes it unreadable
        return b""


def _ask_on_terminal(prompt: str) -> bytes:
    try:
        with Path("/dev/tty").open("r+b", buffering=0) as terminal:
            terminal.write(os.fsencode(prompt))
            return terminal.read(100) or b"n"
    except OSError:
        return b""
