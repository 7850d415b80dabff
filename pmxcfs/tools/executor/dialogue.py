"""Shows a plan, and asks the operator. All commands use this prompt."""

import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import TextWrapper
from typing import TYPE_CHECKING

from pmxcfs.core.errors import CommandError
from pmxcfs.core.terminal.output import command_with, notes, out, printable

if TYPE_CHECKING:  # pmxcfs-db only needs the prompt, and starts faster without the table
    from pmxcfs.tools.planner.plan import Plan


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

    def say_wrapped(self, sentence: str) -> None:
        """Print a sentence. Only a terminal gets it in several lines, so that grep still works."""
        console = notes if self.as_json else out
        if not console.is_terminal or "pmxcfs-ctl " in sentence:  # a command must stay whole
            self.say(sentence)
            return
        wrapper = TextWrapper(
            console.width, "", "  ", break_long_words=False, break_on_hyphens=False
        )
        for line in wrapper.wrap(sentence):
            self.say(line)

    def show(self, plan: "Plan", source: str = "") -> None:
        """Print the table, the decisions and the other steps. ``source`` names the backup."""
        from pmxcfs.tools.planner.decisions import Decision
        from pmxcfs.tools.wording import table
        from pmxcfs.tools.wording import text as wording

        rows = table.rows_of_plan(plan, source)
        self.result |= {"steps": [wording.step_of(each) for each in plan.steps], "changed": False}
        if self.as_json:
            self.result |= {
                "units": [table.as_json(row) for row in rows],
                "notes": wording.notes_of(plan.decisions),
                "decisions": [wording.as_json(each) for each in plan.decisions],
            }
        if rows:
            (notes if self.as_json else out).print("\n".join(table.table_lines(rows)))
        actions = (wording.sentence_of(x) for x in plan.steps if isinstance(x, Decision))
        for line in (*table.lines_below(plan.decisions), *actions):
            self.say_wrapped(line)

    def show_difference(self, plan: "Plan") -> None:
        """Print the changed lines of each file. With ``--json``, they are in the result."""
        from pmxcfs.tools.diff import escaped, print_diff
        from pmxcfs.tools.wording import text as wording

        lines = [line for change in plan.changes for line in wording.difference_of(change)]
        if self.as_json:
            self.result["diff"] = [escaped(line) for line in lines]
        else:
            print_diff(lines)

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
