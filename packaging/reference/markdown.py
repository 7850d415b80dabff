"""Writes Markdown that GitHub and the site render alike."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

Blocks = Iterator[str]
"""Headings, paragraphs, lists and tables. Empty ones are left out of the page."""


def prose(text: str) -> str:
    """Convert a paragraph of a docstring or help text to one line. Names of pages become links."""
    parts = " ".join(text.replace("``", "`").split()).split("`")
    for index in range(0, len(parts), 2):
        part = parts[index].replace("*", r"\*").replace("<", "&lt;")
        part = re.sub(r"(?<![\w-])--[a-z][a-z-]*", r"`\g<0>`", part)
        parts[index] = re.sub(r"(?<!/)docs/([\w/-]+\.md)(#[\w-]+)?", r"[\1](../\1\2)", part)
    return "`".join(parts)


def paragraphs(text: str) -> str:
    """Convert a docstring. Its indented paragraphs are code, and each item of a list is one."""
    blocks = re.split(r"\n\n|\n(?=- )", text.strip("\n"))
    return "\n\n".join(code(each) if each.startswith("  ") else prose(each) for each in blocks)


def code(text: str, language: str = "text") -> str:
    """Return a code block."""
    return f"```{language}\n{textwrap.dedent(text)}\n```"


def literals(values: Iterable[object]) -> str:
    """Return values as code, with commas between them."""
    return ", ".join(f"`{value}`" for value in values)


def terms(items: Iterable[tuple[str, str]]) -> str:
    """Return a list of terms, each with its explanation if it has one."""
    return "\n".join(f"- {term}: {text}" if text else f"- {term}" for term, text in items)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def anchor(heading: str) -> str:
    """Return the fragment that leads to a heading."""
    return "#" + re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
