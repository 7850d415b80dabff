"""Describes the change between two versions of a unit by key, as in ``memory 2048 -> 64``.

A *unit* is a guest's file, an entry of a file with entries, or any other file. The versions are
masked before they are parsed, so no value can reach the result that a diff would hide.
"""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from pmxcfs.core.pve.entries import has_entries
from pmxcfs.core.pve.files import Role, kind_of
from pmxcfs.core.pve.key_changes import (
    ITSELF,
    LINE,
    KeyChange,
    changed_values,
    without_common_entries,
)
from pmxcfs.core.pve.secrets import (
    HIDDEN,
    HIDDEN_NEW,
    has_unknown_format,
    is_binary,
    is_private_file,
    without_secrets,
)
from pmxcfs.core.terminal.output import printable, shows_secrets

CONTENT: Final = "(content)"
"""The key of a file that is only compared as a whole."""

_HIDDEN: Final = HIDDEN.decode()
_HIDDEN_NEW: Final = HIDDEN_NEW.decode()
_VALUE_LENGTH_MAX: Final = 200


def key_changes(
    path: bytes, old: bytes | None, new: bytes | None, *, is_private: bool = False
) -> list[KeyChange]:
    """Return the values that differ, without secrets unless they were asked for.

    The list is empty if the versions differ only in their order or spacing.

    Args:
        path: the file's path, in /etc/pve or on the host.
        old: the earlier text of the file, or of one entry; None if there was none.
        new: the later text.
        is_private: whether the caller knows that the file is secret, for example from its mode.
    """
    before, after = old or b"", new or b""
    if before == after:
        return []
    both = before + b"\n" + after
    is_private = is_private or is_private_file(path, before) or is_private_file(path, after)
    is_hidden = not shows_secrets.get() and (is_private or has_unknown_format(path, both))
    is_key = kind_of(path).role is Role.SECRET and bool(kind_of(path).module)
    if not has_entries(path) and (is_hidden or is_key or is_binary(both)):
        return [KeyChange("", CONTENT, _HIDDEN if old else None, _HIDDEN_NEW if new else None)]
    if is_hidden:
        return [*map(_hidden, changed_values(path, before, after))]
    texts = without_common_entries(path, before, after)
    if shows_secrets.get():
        return changed_values(path, *texts)
    changes = changed_values(path, *without_secrets(path, *texts))
    if not changes and changed_values(path, *texts):  # two secrets have swapped their places
        return [KeyChange("", CONTENT, _HIDDEN, _HIDDEN_NEW)]
    return changes


def change_summary(
    path: bytes,
    old: bytes | None,
    new: bytes | None,
    *,
    entry: bytes | None = None,
    is_private: bool = False,
    at_most: int | None = None,
) -> str:
    """Return ``key_changes`` as one line that is safe to print; empty if nothing differs.

    Args:
        path: the file's path.
        old: the earlier text of the file, or of ``entry``; None if there was none.
        new: the later text.
        entry: the name of the entry that the caller prints anyway.
        is_private: whether the caller knows that the file is secret.
        at_most: how many changes to list. The others are counted.
    """
    if old == new:
        return ""
    if old is None or new is None:
        return "added" if old is None else "removed"
    changes = key_changes(path, old, new, is_private=is_private)
    own = "" if entry is None else entry.decode(errors="backslashreplace")
    return joined_phrases([*phrases_of(changes, own)], at_most) or "only order or spacing"


def joined_phrases(phrases: Sequence[str], at_most: int | None) -> str:
    """Join phrases into one line, and count those beyond a limit."""
    if at_most is not None and len(phrases) > at_most:
        return f"{', '.join(phrases[:at_most])} and {len(phrases) - at_most} more"
    return ", ".join(phrases)


def phrases_of(changes: Sequence[KeyChange], own_entry: str = "") -> Iterator[str]:
    """Word each change. An entry that is added or removed is one phrase, without its keys."""
    for entry, group in groupby(changes, key=lambda change: change.entry):
        of_entry = list(group)
        prefix = "" if entry in ("", own_entry) else f"{entry} "
        itself = next((each for each in of_entry if each.key == ITSELF), None)
        if itself and entry != own_entry and not _lists_its_keys(entry):
            texts = ["added" if itself.old is None else "removed"]
        else:
            texts = [_phrase(each) for each in of_entry if each.key != ITSELF]
            texts = texts or ["added" if of_entry[0].old is None else "removed"]
        yield from (printable((prefix + text).encode(errors="replace")) for text in texts)


def settings_of(changes: Sequence[KeyChange], own_entry: str = "") -> Iterator[str]:
    """Word the keys of a unit that is added or removed as a whole, and name its other sections."""
    for entry, key, old, new in changes:
        value = _value(old if new is None else new)
        if entry == own_entry and key != ITSELF:
            yield printable((value if key == LINE else f"{key} {value}").encode(errors="replace"))
        elif entry != own_entry and key == ITSELF:
            yield printable(entry.encode(errors="replace"))
        elif entry != own_entry and _lists_its_keys(entry):
            yield from (f"  {each}" for each in settings_of([KeyChange("", key, old, new)]))


def _lists_its_keys(entry: str) -> bool:
    """Pending changes and a firewall's sections only exist for the sake of their lines."""
    return entry.startswith("[") and (entry.split()[0].isupper() or entry == "[pve:pending]")


def _phrase(change: KeyChange) -> str:
    _, key, old, new = change
    if key == CONTENT:
        return "content changed"
    if key == LINE:
        return f"+{_value(new)}" if old is None else f"-{_value(old)}"
    if old is not None and new is not None:
        # Of a list such as a disk's options, only show the items that differ.
        before, after = (dict.fromkeys(each.split(",")) for each in (old, new))
        removed = ",".join(each for each in before if each not in after)
        added = ",".join(each for each in after if each not in before)
        if removed and added:
            old, new = removed, added
        elif removed or added:
            return f"{key} -{_value(removed)}" if removed else f"{key} +{_value(added)}"
    return f"{key} {_value(old)} -> {_value(new)}"


def _value(value: str | None) -> str:
    if value is None:
        return "(none)"
    lines = value.split("\n")
    if all(each in ("", _HIDDEN, _HIDDEN_NEW) for each in lines) and any(lines):  # notes
        return _HIDDEN_NEW if _HIDDEN_NEW in lines else _HIDDEN
    if len(value) > _VALUE_LENGTH_MAX:
        return f"{value[:_VALUE_LENGTH_MAX]}..."
    return value or '""'


def _hidden(change: KeyChange) -> KeyChange:
    """Hide both values of a change in a private file."""
    if change.key == ITSELF:
        return change
    if not (change.old or change.new):  # a word without a value may be the rest of a secret
        change = change._replace(key=LINE)
    return change._replace(
        old=None if change.old is None else _HIDDEN, new=None if change.new is None else _HIDDEN_NEW
    )
