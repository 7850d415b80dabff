"""Finds the entry to which unreadable text belongs, so that both are replaced together.

Text that belongs to none of the backup's entries may be all that is left of a newer one.
"""

import re
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from pmxcfs.core.pve.entries import entries_of, unreadable_in
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.sections import is_significant, sections_of

_WORD: Final = re.compile(rb"[\w.-]+")


class Piece(NamedTuple):
    """A part of a file. ``owners`` are the backup's entries of which it is a damaged version."""

    text: bytes
    owners: AbstractSet[bytes] = frozenset()


def pieces_of(path: bytes, content: bytes, in_backup: bytes) -> list[Piece]:
    """Split a file with entries. The texts of the pieces add up to its content."""
    old = entries_of(path, in_backup)
    missing = old.keys() - entries_of(path, content).keys()
    if kind_of(path).syntax is not Syntax.SECTIONS:
        return [*_lines(path, content, in_backup, missing)]
    now, then = ({x.strip() for x in unreadable_in(path, each)} for each in (content, in_backup))
    unreadable = now - then
    pieces = []
    for paragraph in re.split(rb"(?<=\n\n)", content):
        sections = sections_of(paragraph)
        if name := next((each.name for each in sections if each.type), b""):
            owners = {name} & old.keys()
        else:  # the header is broken
            header = next(filter(is_significant, paragraph.splitlines()), b"")
            owners = {*_WORD.findall(header)[-1:]} & missing
        is_last = paragraph.strip() and content.endswith(paragraph)
        if is_last and (cut := {x for x in missing if old[x].startswith(paragraph)}):
            pieces.append(Piece(paragraph, cut))
            continue
        for each in sections:
            is_damage = not each.type and each.text.strip() in unreadable
            pieces.append(Piece(each.text, owners if is_damage else frozenset()))
    return pieces


def _lines(
    path: bytes, content: bytes, in_backup: bytes, missing: AbstractSet[bytes]
) -> Iterator[Piece]:
    """An unreadable line belongs to the backup's lines that have its words, or begin with it."""
    unreadable = {each.strip() for each in unreadable_in(path, content)}
    last = content.rpartition(b"\n")[2]
    if entries_of(path, last).keys().isdisjoint(entries_of(path, in_backup)):
        unreadable |= {last.strip()} - {b""}  # if it is cut off within a name, it reads as another
    if not (unreadable and missing):
        yield Piece(content)
        return
    old_lines = in_backup.split(b"\n")
    by_words = {tuple(_WORD.findall(each)): each for each in old_lines}
    for line in content.splitlines(keepends=True):
        originals = []
        if line.strip() in unreadable:
            originals = [by_words.get(tuple(_WORD.findall(line)), b"")]
            if not line.endswith(b"\n"):
                originals += (each for each in old_lines if each.startswith(line))
        yield Piece(line, {name for each in originals for name in entries_of(path, each)} & missing)
