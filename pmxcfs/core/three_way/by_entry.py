"""Says which files are merged entry by entry, and compares the versions of an entry.

The entries, their names and their order are those of ``pmxcfs.core.pve.entries``. A file of options
has none, so its options take their place.
"""

import re
from collections.abc import Mapping
from typing import Final

from pmxcfs.core.pve.entries import Changes, entries_and_comments, meaning_of, with_entries
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.three_way.options import options_in, with_options

_MERGED_BY_ENTRY: Final = (
    Syntax.SECTIONS,
    Syntax.USERS,
    Syntax.PASSWORDS,
    Syntax.TOKENS,
    Syntax.AUTHORIZED_KEYS,
    Syntax.KNOWN_HOSTS,
)
_COMMENT: Final = re.compile(rb"(?m)^[ \t]*#.*")


def entries_to_merge(path: bytes, content: bytes) -> Mapping[bytes, bytes] | None:
    """Return the texts that are merged separately, by name; None if only the whole file is."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.OPTIONS:
        return options_in(content)
    return entries_and_comments(path, content) if syntax in _MERGED_BY_ENTRY else None


def with_merged_entries(path: bytes, content: bytes, changes: Changes) -> bytes:
    """Return a file with other texts for some names of ``entries_to_merge``."""
    if kind_of(path).syntax is Syntax.OPTIONS:
        return with_options(content, changes)
    return with_entries(path, content, changes)


def is_covered_by(path: bytes, text: bytes | None, other: bytes | None) -> bool:
    """Whether two versions of an entry are equal, apart from layout and more comments in ``other``.

    ``text`` may lack comments, because Proxmox VE drops them when it writes a file.
    """
    if text is None or other is None or text == other:
        return text == other
    has_one_meaning = meaning_of(path, text) == meaning_of(path, other)
    return has_one_meaning and comments_in(text) <= comments_in(other)


def is_equivalent(path: bytes, content: bytes, base: bytes) -> bool:
    """Whether two versions of a file's content describe the same configuration.

    Formatting and the order within unordered values, such as ``nodes a,b``, are ignored if the
    file's format is known.
    """
    new = entries_to_merge(path, content)
    old = entries_to_merge(path, base)
    if new is None or old is None:
        return content == base
    return list(new) == list(old) and all(
        is_covered_by(path, new[name], old[name]) and is_covered_by(path, old[name], new[name])
        for name in new
    )


def comments_in(text: bytes) -> set[bytes]:
    """Return the comment lines of an entry."""
    return {each.strip() for each in _COMMENT.findall(text)}
