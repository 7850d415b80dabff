"""Shows how two versions of a file differ, for all commands of pmxcfs-ctl and pmxcfs-db.

People paste diffs into forums. So every diff and plan gets its lines from ``difference``, which
hides secrets, and every command that prints one has a parameter of the type ``ShowSecrets``.
"""

import difflib
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from pmxcfs.core.pve.secrets import (
    HIDDEN,
    has_unknown_format,
    is_binary,
    is_private_file,
    without_login,
    without_secrets,
)
from pmxcfs.core.terminal.output import out, printable, shows_secrets

Layout = Callable[[bytes, bytes], Iterable[bytes]]
"""Turns the old and the new text into the lines of a diff, without their newlines."""

_COLOURS = {"+": "\x1b[32m", "-": "\x1b[31m"}
_NOT_SHOWN = b"so its difference is not shown without --show-secrets"
_HINT = b"(secrets are hidden; to see them, add --show-secrets)"


def unified(names: tuple[str, str] | None = None, *, context: int = 3) -> Layout:
    """Return the layout of ``diff -u``. It has a header only if there are names."""
    old_name, new_name = (name.encode() for name in names or ("", ""))

    def layout(old: bytes, new: bytes) -> Iterator[bytes]:
        before, after = (re.findall(rb".*\n|.+", text) for text in (old, new))
        lines = difflib.diff_bytes(
            difflib.unified_diff, before, after, old_name, new_name, n=context
        )
        for line in islice(lines, 0 if names else 2, None):
            yield line.removesuffix(b"\n")
            if not line.endswith(b"\n"):
                yield b"\\ No newline at end of file"

    return layout


def difference(
    path: bytes,
    old: bytes,
    new: bytes,
    layout: Layout,
    *,
    source: bytes | None = None,
    is_private: bool = False,
) -> list[bytes]:
    """Return the lines that show how a file changes, without secrets unless they were asked for.

    Args:
        path: the file's path, in /etc/pve or on the host.
        old: its content before; empty if there is no file.
        new: its content afterwards.
        layout: arranges the lines. It never sees a hidden value.
        source: the path from which the file was moved.
        is_private: whether the caller knows that the file is secret, for example from its mode.
    """
    if old == new:
        return []
    name = printable(path).encode()
    is_private = is_private or is_private_file(source or path, old) or is_private_file(path, new)
    if is_private and not shows_secrets.get():
        return [name + b" is private, " + _NOT_SHOWN]
    if is_binary(old) or is_binary(new):
        return [name + b" is binary, so its difference is not shown"]
    if has_unknown_format(path, old + b"\n" + new) and not shows_secrets.get():
        return [name + b" has an unknown format, " + _NOT_SHOWN]
    texts = (old, new) if shows_secrets.get() else without_secrets(path, old, new)
    lines = list(layout(*texts))
    if texts[0] == texts[1]:
        return [name + b" differs only in secrets, which are not shown without --show-secrets"]
    if texts != (old, new) and any(HIDDEN in line for line in lines):
        # Within a hunk, the hint makes patch(1) fail, which would otherwise write HIDDEN to a file.
        starts = (number for number, line in enumerate(lines, 1) if line.startswith(b"@@ -"))
        lines.insert(next(starts, len(lines)), _HINT)
    return lines


def shown_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the volumes or other names for a plan's sentences, without secrets unless asked."""
    return tuple(names if shows_secrets.get() else map(without_login, names))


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
