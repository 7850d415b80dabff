"""Splits Proxmox VE's files into parts that can be merged independently.

The parsers are those of ``pmxcfs.core.pve``. A file that they do not fully understand is rejected.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from pmxcfs.core.pve.files import kind_of
from pmxcfs.core.pve.sections import Section, sections_of
from pmxcfs.core.three_way.references import ObjectRef, claims_in, names_in
from pmxcfs.core.three_way.settings import settings_to_take


@dataclass(frozen=True, slots=True)
class Part:
    """A piece of a file that is merged as a unit, such as one section, option or permission.

    Attributes:
        label: the name that identifies the part within its file, and in the output.
        text: its lines, with their comments.
        meaning: the normalised content, which is the same for all equivalent spellings.
        defines: the object that the part defines, such as a storage or a user.
        names: the objects that the part refers to.
        claims: resources that the part uses exclusively, such as a VLAN tag. Two changes conflict
            if they come from different sides of the merge, and their parts claim the same one.
        holds: things that belong to the part, such as a guest's disks. Two changes conflict if they
            come from different sides, and each adds or removes the same one.
        entry: its name in ``pve.entries``, by which the result check refers to it.
    """

    label: bytes
    text: bytes
    meaning: tuple[bytes, ...]
    defines: ObjectRef | None = None
    names: frozenset[ObjectRef] = frozenset()
    claims: frozenset[ObjectRef] = frozenset()
    holds: frozenset[ObjectRef] = frozenset()
    entry: bytes | None = None


@dataclass(frozen=True, slots=True)
class Format:
    """A file format that can be split into parts, such as sections, for a three-way merge.

    Attributes:
        split: yields the parts of a file, given its path and content; raises ValueError.
        join: returns the content of a file with these parts.
        combine: merges two edits of one part; returns None if they conflict. It takes the path and
            three versions of the part: from the merge base, the kept tree and the cluster.
    """

    split: Callable[[bytes, bytes], Iterable[Part]]
    join: Callable[[Iterable[Part]], bytes]
    combine: Callable[[bytes, Part, Part, Part], Part | None] = lambda *_: None

    def parse(self, path: bytes, content: bytes) -> dict[bytes, Part] | None:
        """Split a file into its sections or entries; return None if it cannot be parsed.

        The keys of the result are their names, such as ``b"section local"`` in storage.cfg.
        """
        try:
            parts = list(self.split(path, content))
        except ValueError:
            return None
        by_label = {part.label: part for part in parts}
        return by_label if all(by_label[part.label] == part for part in parts) else None


def is_covered_by(part: Part | None, other: Part | None) -> bool:
    """Whether ``other`` equals ``part``, apart from formatting and extra comments in ``other``.

    Both are versions of one section or entry of a file.
    """
    if part is None or other is None:
        return part is other
    # ``part`` may lack comments, because Proxmox VE drops them when it writes a file.
    return part.meaning == other.meaning and _comments(part) <= _comments(other)


_COMMENT: Final = re.compile(rb"^[ \t]*#.*", re.MULTILINE)


def _sections(path: bytes, content: bytes) -> Iterator[Part]:
    for section in sections_of(content):
        if not section.is_well_formed:
            raise ValueError("the lines are not a section header with indented settings")
        if section.name:
            yield _section(path, section)
        elif rest := section.text.strip():
            yield Part(b"the comments at the end", rest, ())


def _section(path: bytes, section: Section) -> Part:
    text = section.text.strip(b"\n")
    name = section.name
    kind = kind_of(path).defines
    defines = (kind, name) if kind else None
    names, claims = names_in(path, text), claims_in(path, text)
    return Part(b"section " + name, text, section.meaning, defines, names, claims, entry=name)


def _combine_sections(path: bytes, base: Part, kept: Part, current: Part) -> Part | None:
    """Do a three-way merge of one section, setting by setting; return None on a conflict.

    ``base`` is the common ancestor, ``kept`` the version from the kept tree, and ``current``
    the cluster's. The result has the layout of ``current``.
    """
    has_one_type = base.meaning[:1] == kept.meaning[:1] == current.meaning[:1] != ()
    if not has_one_type or _comments(kept) - _comments(base) - _comments(current):
        return None
    taken = settings_to_take(path, *(_by_key(part.meaning[1:]) for part in (base, kept, current)))
    if taken is None:
        return None
    section, source = (sections_of(part.text)[0] for part in (current, kept))
    keys = (key.decode(errors="surrogateescape") for key in taken)
    return _section(path, section.with_settings_of(source, keys))


def _by_key(settings: Iterable[bytes]) -> dict[bytes, list[bytes]]:
    """Group a section's lines by their key; an array setting has several lines with one key."""
    lines: dict[bytes, list[bytes]] = {}
    for line in settings:
        lines.setdefault(line.split()[0], []).append(line)
    return lines


def _comments(part: Part) -> set[bytes]:
    return set(_COMMENT.findall(part.text))


def _join_sections(parts: Iterable[Part]) -> bytes:
    return b"".join(part.text + b"\n\n" for part in parts)


SECTIONS: Final = Format(_sections, _join_sections, _combine_sections)
