"""Divides Proxmox VE's files into parts that can be merged independently.

The parsers keep comments and order, and give up on whatever they don't understand.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from pmxcfs.merge.names import DEFINED_IN, Thing, claims_in, names_in


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a file.

    Attributes:
        label: identifies it among the parts of its file, also for people.
        text: its lines, with their comments.
        meaning: a normal form, which is the same for all ways to write it.
        defines: what exists because of it.
        names: what it refers to.
        claims: what only one side may make use of, or change.
        holds: what belongs to it. A side that adds or removes one of these claims it.
    """

    label: bytes
    text: bytes
    meaning: tuple[bytes, ...]
    defines: Thing | None = None
    names: frozenset[Thing] = frozenset()
    claims: frozenset[Thing] = frozenset()
    holds: frozenset[Thing] = frozenset()


@dataclass(frozen=True, slots=True)
class Format:
    """A kind of file with parts.

    Attributes:
        split: yields the parts of a file, given its path and content; raises ValueError.
        join: returns the content of a file with these parts.
    """

    split: Callable[[bytes, bytes], Iterable[Part]]
    join: Callable[[Iterable[Part]], bytes]

    def parse(self, path: bytes, content: bytes) -> dict[bytes, Part] | None:
        """Return the parts of a file by their labels; None if it is not understood."""
        try:
            parts = list(self.split(path, content))
        except ValueError:
            return None
        by_label = {part.label: part for part in parts}
        return by_label if all(by_label[part.label] == part for part in parts) else None


def adds_nothing(part: Part | None, other: Part | None) -> bool:
    """Whether a part means the same as another. It may lack comments, which Proxmox VE drops."""
    if part is None or other is None:
        return part is other
    comments, others = (set(_COMMENT.findall(each.text)) for each in (part, other))
    return part.meaning == other.meaning and comments <= others


_COMMENT: Final = re.compile(rb"^[ \t]*#.*", re.MULTILINE)
_HEADER: Final = re.compile(rb"(?:[\w-]+:\s*(\S+)|([\w.-]+))\s*")
_SECTION_WITH_SETTING: Final = re.compile(rb"^[\w.-]+(: *\S+)?[ \t\r]*\n[ \t]+\w", re.MULTILINE)
_UNORDERED: Final = (b"content", b"content-dirs", b"nodes", b"exitnodes", b"resources")
"""Settings with a list that Proxmox VE puts in another order whenever it writes the file."""


def has_sections(path: bytes, content: bytes) -> bool:
    """Whether a file has the shape of ``storage.cfg``. HA's sections may have no settings."""
    is_configuration = path.endswith((b".cfg", b".conf"))
    return is_configuration and bool(
        path.startswith(b"ha/") or _SECTION_WITH_SETTING.search(content)
    )


def _sections(path: bytes, content: bytes) -> Iterator[Part]:
    """Yield each section with the comments before it. Only an empty line ends a section."""
    lines: list[bytes] = []
    said: list[bytes] = []
    for line in (*content.split(b"\n"), b""):
        if said and not line:
            yield _section(path, b"\n".join(lines), said)
            lines, said = [], []
        elif line or lines:
            lines.append(line)
            if line.strip() and not _COMMENT.match(line):
                said.append(line)
    if rest := b"\n".join(lines).strip():
        yield Part(b"the comments at the end", rest, ())


def _section(path: bytes, text: bytes, lines: list[bytes]) -> Part:
    header = _HEADER.fullmatch(lines[0])
    if header is None or not all(line[:1].isspace() for line in lines[1:]):
        raise ValueError("this is not a section")
    settings = []
    for line in sorted(lines[1:], key=lambda line: line.split()[0]):
        key, *value = line.strip().split(None, 1)
        if value and key in _UNORDERED:
            value = sorted(re.split(rb"[,;\s]+", value[0]))
        settings.append(b" ".join([key, *value]))
    name, kind = header[1] or header[2], DEFINED_IN.get(path)
    meaning = (b"".join(lines[0].split()), *settings)
    defines = None if kind is None else (kind, name)
    return Part(
        b"section " + name, text, meaning, defines, names_in(path, text), claims_in(path, text)
    )


def _secrets(path: bytes, content: bytes) -> Iterator[Part]:
    """Yield the lines of ``priv/shadow.cfg`` or ``priv/token.cfg``, each with a user's secret."""
    for line in filter(bytes.strip, content.split(b"\n")):
        if path.endswith(b"shadow.cfg"):
            kind, name = "user", line[: line.index(b":")].removesuffix(b"@pve") + b"@pve"
        else:
            kind, name = "token", line[: line.index(b" ")]
        yield Part(b"the secret of " + name, line, (line,), None, frozenset([(kind, name)]))


SECTIONS: Final = Format(_sections, lambda parts: b"".join(part.text + b"\n\n" for part in parts))
SECRETS: Final = Format(_secrets, lambda parts: b"".join(part.text + b"\n" for part in parts))
