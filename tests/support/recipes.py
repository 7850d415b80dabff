"""Reads the recipes of the documentation.

A recipe is the indented code under a heading that follows ``<!-- recipe -->``, or ``<!-- recipe:
WHERE -->`` if it needs another kind of lab. A line that begins with ``NODE# `` is a command for
that node. The lines up to the next command are its expected output, in which ``...`` matches
anything. Where a comment says what to do in the editor, a ``sed`` from ``_EDITS`` does it.
A line of output that ends with ``[y/N] y`` is a question, which the step answers. A step inside a
warning (``>``) is optional: it only applies under a condition that the text states.

Names and addresses that only the reader knows are shell variables, written as ``${NAME:?}``, so
that a command fails if the reader has not set them. The recipe's text gives an example of each, as
``NAME=value`` in backticks, which replaces the variable in the steps.

A recipe works with both daemons, unless its first line, or that of its page, names one.
``tests/typed_recipes.toml`` names the tests that type it with each.
"""

import re
from dataclasses import dataclass, replace
from itertools import dropwhile, takewhile
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"

ANSWERED = "[y/N] y"

_PROMPT = re.compile(r"(node\d)# (.*)")
_VARIABLE = re.compile(r"\$\{([A-Z][A-Z0-9_]*):\?\}")
_EXAMPLE = re.compile(r"`([A-Z][A-Z0-9_]*)=([^`\s]+)`")
_LOOKS = (
    *("cat ", "ls ", "grep ", "corosync-quorumtool -s", "corosync-cfgtool -s"),
    *("pmxcfs-ctl status", "pmxcfs-ctl history", "pmxcfs-ctl diff", "pmxcfs-ctl explain --probe"),
    *("pmxcfs-db check", "pmxcfs-db diff", "pmxcfs-db dump", "pmxcfs-db repair --dry-run"),
    *("ha-manager status", "ssh 10.97.0.1 corosync-cmapctl"),
)
"""Read-only commands, which are repeated until they print the expected output."""

_EDITS = {
    "rename node3 to node4": r"sed -i '/\bname:/s/ node3$/ node4/'",
    "set node3's address to 10.97.0.13": "sed -i s/10.97.0.3$/10.97.0.13/",
    "correct node3's address": "sed -i s/10.97.0.33$/10.97.0.3/",
    "delete the bad line": "sed -i /gcrypt/d",
    "add each node's ring1_addr": (
        r"sed -i -E 's/( *)ring0_addr: 10.97.0.(.*)/&\n\1ring1_addr: 10.50.0.\2/'"
    ),
    "delete each ring0_addr": "sed -i /ring0_addr/d",
    "insert /root/device into quorum": "sed -i '/provider:/r /root/device'",
}


@dataclass(frozen=True, slots=True)
class Step:
    """A command for a node, and the lines of its expected output."""

    node: str
    command: str
    expected: tuple[str, ...]

    @property
    def only_looks(self):
        """Whether the command is read-only."""
        return self.command.startswith(_LOOKS) or self.command.endswith(" && echo ok")


@dataclass(frozen=True, slots=True)
class Recipe:
    """The title and the steps of one recipe."""

    title: str
    steps: tuple[Step, ...]

    @property
    def checks(self):
        """The read-only steps with which it begins."""
        return tuple(takewhile(lambda step: step.only_looks, self.steps))


def recipes_in(document, where=""):
    """Return the recipes of a document that are marked with ``where``, in order."""
    mark = f"<!-- recipe: {where} -->" if where else "<!-- recipe -->"
    found = []
    for section in re.split(r"^#+ ", (DOCS / document).read_text(), flags=re.M)[1:]:
        if mark in section:
            steps = _steps_of(_with_examples(section).partition(mark)[2])
            found.append(Recipe(section.splitlines()[0], steps))
    return found


def recipe_named(page, title, *, sets_variables=True, with_optional_steps=False):
    """Return the recipe under a heading, as `explain` names it."""
    sections = re.split(r"^#+ ", (DOCS / page).read_text(), flags=re.M)
    (section,) = (each for each in sections if each.startswith(f"{title}\n"))
    if with_optional_steps:
        section = re.sub(r"^> ", "", section, flags=re.M)
    return Recipe(title, _steps_of(_with_examples(section) if sets_variables else section))


def all_recipes():
    """Yield the page and the heading of each section that has commands for a node."""
    for page in sorted(DOCS.glob("*.md")):
        for section in re.split(r"^#+ ", page.read_text(), flags=re.M):
            if re.search(r"^    node\d# ", section, re.M):
                yield page.name, section.splitlines()[0]


def _with_examples(section):
    examples = dict(_EXAMPLE.findall(section))
    return _VARIABLE.sub(lambda variable: examples[variable[1]], section)


def _steps_of(text):
    return tuple(_steps(line[4:] for line in text.splitlines() if line.startswith("    ")))


def _steps(lines):
    node, command, expected = "", "", list[str]()
    is_here_document = False
    for line in lines:
        prompt = _PROMPT.fullmatch(line)
        if is_here_document:
            command += "\n" + line
            is_here_document = line != "EOF"
        elif command.endswith("\\"):
            command = command.removesuffix("\\") + line.strip()
        elif prompt is not None:
            if node:
                yield _step(node, command, expected)
            node, command, expected = prompt[1], _with_editor(prompt[2]), []
            is_here_document = re.search("<<'?EOF", command) is not None
        else:
            expected.append(line)
    if node:
        yield _step(node, command, expected)


def _step(node, command, expected):
    if not any(line.endswith(ANSWERED) for line in expected):
        return Step(node, command, tuple(expected))
    source, _, reader = command.rpartition(" | ")
    if source and not command.startswith("("):  # its standard input is taken, so it needs a tty
        command = f"{source} | (echo y | TERM=dumb script -qec '{reader} <&3' /dev/null) 3<&0"
    else:
        command += " <<EOF\ny\nEOF\n"
    # A terminal echoes the answer when it arrives, so the next line may follow the question.
    output = re.sub(
        r"(?m)^(?:\.\.\. ?)?(.*\[y/N\]) y\n?(?:\.\.\.\n)?", r"...\1...", "\n".join(expected)
    )
    return Step(node, command, tuple(output.split("\n")))


def _with_editor(line):
    command, _, edit = line.partition("# in the editor, ")
    return f'EDITOR="{_EDITS[edit]}" {command.rstrip()}' if edit else line


def for_node3(recipe):
    """Return a recipe for node2, rewritten for node3."""

    def read(text):
        return text.replace("node2", "node3").replace("10.97.0.2", "10.97.0.3")

    steps = (
        replace(
            step,
            node=read(step.node),
            command=read(step.command),
            expected=tuple(map(read, step.expected)),
        )
        for step in recipe.steps
    )
    return replace(recipe, steps=tuple(steps))


def on_each(recipe, nodes):
    """Return a recipe in which these nodes take node1's steps in turn, after all their checks."""

    def repeated(steps):
        return [
            Step(node, step.command, tuple(line.replace("node1", node) for line in step.expected))
            for node in nodes
            for step in steps
            if step.node == "node1"
        ]

    rest = recipe.steps[len(recipe.checks) :]
    closing = [step for step in rest if step.node != "node1"]
    return replace(recipe, steps=(*repeated(recipe.checks), *repeated(rest), *closing))


def after_rename(recipe):
    """Return a recipe for node3, rewritten for the same host under the name node4."""
    steps = (
        replace(
            step,
            command=step.command.replace("node3", "node4"),
            expected=tuple(line.replace("node3", "node4") for line in step.expected),
        )
        for step in recipe.steps
    )
    return replace(recipe, steps=tuple(steps))


def with_any_plan(recipe):
    """Return a recipe for a host with other files than the manual's, whose plan is another."""

    def from_the_question(step):
        rest = tuple(dropwhile(lambda line: "[y/N]" not in line, step.expected))
        has_plan = step.command.startswith(("pmxcfs-ctl restore", "pmxcfs-ctl move-node"))
        return replace(step, expected=rest) if has_plan and rest else step

    return replace(recipe, steps=tuple(map(from_the_question, recipe.steps)))


def is_printed(printed, wanted):
    """Whether output matches a document's. Extra trailing output is only allowed after ``...``.

    Empty lines don't count, and a line ``...`` may stand for no line at all.
    """
    if not wanted.strip():
        return True
    printed = "\n".join(line.rstrip() for line in printed.splitlines() if line.strip())
    parts = [re.escape(part) for part in re.split(r"(?m)^\.\.\.\n|\.\.\.", f"{wanted.strip()}\n")]
    spaced = [re.sub(r"(\\ )+", r"[ \t]+", part) for part in parts]
    return re.fullmatch(".*?".join(spaced), f"{printed.strip()}\n", flags=re.S) is not None
