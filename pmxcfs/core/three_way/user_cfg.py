"""Turns the records of ``user.cfg`` into parts of a merge, and joins them as Proxmox VE does.

A part's ``meaning`` is a tuple of its record's kind, such as ``user`` or ``acl``, and its fields.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import zip_longest
from typing import Final

from pmxcfs.core.pve.needs import needs_of_record
from pmxcfs.core.pve.users import LINE_OF_ITEM, Record, label_of, records_of_line
from pmxcfs.core.three_way.parts import Format, Part
from pmxcfs.core.three_way.settings import settings_to_take

_BLOCKS: Final = ((b"user", b"token"), (b"group",), (b"pool",), (b"role",), (b"acl",))
"""The order of line types in ``user.cfg``. Proxmox VE ignores references to later lines."""

_USER_FIELDS: Final = (
    b"enable",
    b"expire",
    b"firstname",
    b"lastname",
    b"email",
    b"comment",
    b"keys",
)


def _split(_path: bytes, content: bytes) -> Iterator[Part]:
    for line in filter(None, map(bytes.strip, content.split(b"\n"))):
        if line.startswith(b"#"):
            yield Part(line, line, (b"#", line))
        elif (records := records_of_line(line)) is not None:
            yield from map(_part, records)
        else:
            raise ValueError("the line is not a user, token, group, pool, role or ACL entry")


def _part(record: Record) -> Part:
    meaning = (record.kind, *record.fields)
    kind = LINE_OF_ITEM.get(record.kind)
    is_definition = kind is None and record.kind != b"acl"
    defines = (record.kind.decode(), record.fields[0]) if is_definition else None
    text = b":".join([kind or record.kind, *record.fields])
    names = frozenset((need.what, need.name) for need in needs_of_record(record))
    return Part(label_of(record), text, meaning, defines, names, entry=record.name)


def _join(parts: Iterable[Part]) -> bytes:
    meanings = [part.meaning for part in parts]
    lists: defaultdict[tuple[bytes, ...], list[bytes]] = defaultdict(list)
    for meaning in meanings:
        lists[meaning[:-1]].append(meaning[-1])

    def listed(*owner: bytes) -> bytes:
        return b",".join(sorted(set(lists[owner])))

    for meaning in meanings:  # holders of the same roles on a path share one ACL line
        if meaning[0] == b"acl":
            lists[b"holders", *meaning[1:3], listed(*meaning[:4])].append(meaning[3])
    lines: dict[bytes, dict[bytes, None]] = {kind: {} for block in _BLOCKS for kind in block}
    comments: list[bytes] = []
    for kind, *fields in meanings:
        if kind == b"group":
            fields.insert(1, listed(b"member", fields[0]))
        elif kind == b"pool":
            fields += [listed(b"guest", fields[0]), listed(b"storage", fields[0])]
            fields += filter(None, [listed(b"network", fields[0])])
        elif kind == b"acl":
            roles = listed(kind, *fields[:3])
            fields[2:] = [listed(b"holders", *fields[:2], roles), roles]
        elif kind == b"#":
            comments += fields
        fields += [b""] * ({b"user": 8, b"token": 4}.get(kind, 0) - len(fields))
        if kind in lines:
            lines[kind] |= dict.fromkeys([*comments, b":".join([kind, *fields, b""])])
            comments = []
    lines[b"acl"] |= dict.fromkeys(comments)
    blocks = ([line + b"\n" for kind in block for line in lines[kind]] for block in _BLOCKS)
    return b"\n".join(map(b"".join, blocks))


def _combine(path: bytes, base: Part, kept: Part, current: Part) -> Part | None:
    """Do a three-way merge of one user's line, field by field; return None on a conflict.

    ``base`` is the common ancestor, ``kept`` the line from the kept tree, and ``current`` the
    cluster's line.
    """
    users = [part.meaning for part in (base, kept, current)]
    if current.meaning[0] != b"user" or max(map(len, users)) > 2 + len(_USER_FIELDS):
        return None
    old, ours, theirs = (dict(zip_longest(_USER_FIELDS, user[2:], fillvalue=b"")) for user in users)
    taken = settings_to_take(path, old, ours, theirs)
    if taken is None:
        return None
    fields = theirs | {key: ours[key] for key in taken}
    return next(_split(path, b":".join([*current.meaning[:2], *fields.values()])))


USERS: Final = Format(_split, _join, _combine)
