"""Shows how two versions of a text file differ, for all commands of pmxcfs-ctl and pmxcfs-db."""

import difflib
import re
import sys
from collections.abc import Iterable, Iterator
from itertools import islice

from pmxcfs.tools.output import out, printable

_COLOURS = {"+": "\x1b[32m", "-": "\x1b[31m"}


def unified_diff(
    old: bytes, new: bytes, names: tuple[str, str] | None = None, *, context: int = 3
) -> Iterator[bytes]:
    """Yield the lines of ``diff -u`` without their newlines; a header only if there are names."""
    before, after = (re.findall(rb".*\n|.+", text) for text in (old, new))
    old_name, new_name = (name.encode() for name in names or ("", ""))
    lines = difflib.diff_bytes(difflib.unified_diff, before, after, old_name, new_name, n=context)
    for line in islice(lines, 0 if names else 2, None):
        yield line.removesuffix(b"\n")
        if not line.endswith(b"\n"):
            yield b"\\ No newline at end of file"


def escaped(line: bytes) -> str:
    """Escape a line's control characters, other than tabs, which a terminal would interpret."""
    return "\t".join(map(printable, line.split(b"\t")))


def print_diff(lines: Iterable[bytes], *, is_patch: bool = False) -> None:
    """Print a diff. With ``is_patch``, a pipe or a file gets it unescaped, for patch(1)."""
    is_verbatim = is_patch and not sys.stdout.isatty()
    has_colours = sys.stdout.isatty() and out.color_system and not out.no_color
    for line in lines:
        text = line.decode(errors="replace") if is_verbatim else escaped(line)
        colour = has_colours and _COLOURS.get(text[:1])
        sys.stdout.write(f"{colour}{text}\x1b[0m\n" if colour else f"{text}\n")  # rich expands tabs
    sys.stdout.flush()
