"""Splits ``user.cfg`` into individual users, memberships and permissions, and joins them again.

Proxmox VE combines several of them in one line, so a line is too coarse a unit for a merge. Each
becomes a ``Part``, whose ``meaning`` is a tuple of its kind (such as ``user`` or ``acl``) and its
fields.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import zip_longest
from typing import Final

from pmxcfs.merge.parts import Format, Part
from pmxcfs.merge.references import GUEST, ObjectRef
from pmxcfs.merge.settings import settings_to_take
from pmxcfs.pve.sections import split_list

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

_OBJECTS: Final = {
    b"/vms/": GUEST,
    b"/pool/": "pool",
    b"/storage/": "storage",
    b"/access/groups/": "group",
}


def _split(_path: bytes, content: bytes) -> Iterator[Part]:
    for line in filter(None, map(bytes.strip, content.split(b"\n"))):
        if line.startswith(b"#"):
            yield Part(line, line, (b"#", line))
        else:
            yield from _parts_of(*(field.strip() for field in line.rstrip(b":").split(b":")))


def logins_in(content: bytes) -> set[bytes]:
    """Return the enabled users, and their API tokens."""
    entries = [part.meaning for part in _valid_parts(content)]
    is_enabled = {b"root@pam": True}
    is_enabled |= {each[1]: each[2:3] == (b"1",) for each in entries if each[0] == b"user"}
    names = (*is_enabled, *(each[1] for each in entries if each[0] == b"token"))
    return {name for name in names if is_enabled.get(name.partition(b"!")[0])}


def expiries_in(content: bytes) -> dict[bytes, float]:
    """Return the UNIX time at which each user and token expires; infinity for never."""
    entries = (part.meaning for part in _valid_parts(content))
    field = {b"user": slice(3, 4), b"token": slice(2, 3)}
    times = {each[1]: b"".join(each[field[each[0]]]) for each in entries if each[0] in field}
    return {name: (x.isdigit() and float(x)) or math.inf for name, x in times.items()}


def grants_in(content: bytes) -> set[bytes]:
    """Return the permissions and group memberships."""
    return {part.label for part in _valid_parts(content) if part.meaning[0] in (b"acl", b"member")}


def _valid_parts(content: bytes) -> Iterator[Part]:
    for line in content.split(b"\n"):
        with suppress(ValueError):  # Proxmox VE skips a bad line too
            yield from _split(b"", line)


def _parts_of(*fields: bytes) -> Iterator[Part]:
    match (*fields, *[b""] * (5 - len(fields))):
        case (b"user", name, *_) if name:
            yield _definition(fields, ("realm", name.rpartition(b"@")[2]))
        case (b"token", name, *_) if name:
            yield _definition(fields, ("user", name.rpartition(b"!")[0]))
        case (b"role", name, privileges, b"", b""):
            yield _definition((b"role", name, b",".join(sorted(split_list(privileges)))))
        case (b"group", name, users, comment, b""):
            yield _definition((b"group", name, comment))
            for user in split_list(users):
                label = b"%b in group %b" % (user, name)
                yield _part(label, (b"member", name, user), ("group", name), ("user", user))
        case (b"pool", name, comment, guests, storages):
            yield _definition((b"pool", name, comment), ("pool", name.rpartition(b"/")[0]))
            for guest in split_list(guests):  # a guest has only one pool, so the label omits it
                label = b"the pool of guest " + guest
                yield _part(label, (b"guest", name, guest), ("pool", name), (GUEST, guest))
            for store in split_list(storages):
                label = b"storage %b in pool %b" % (store, name)
                yield _part(label, (b"storage", name, store), ("pool", name), ("storage", store))
        case (b"acl", propagates, path, holders, roles):
            for holder in split_list(holders):
                for role in split_list(roles):
                    yield _permission(propagates, re.sub(rb"/+", b"/", path), holder, role)
        case _:
            raise ValueError("the line is not a user, token, group, pool, role or ACL entry")


def _definition(fields: tuple[bytes, ...], *names: ObjectRef) -> Part:
    kind, name = fields[:2]
    text = b":".join(fields)
    return Part(kind + b" " + name, text, fields, (kind.decode(), name), frozenset(names))


def _permission(propagates: bytes, path: bytes, holder: bytes, role: bytes) -> Part:
    path = path.rstrip(b"/") or b"/"
    kind = "group" if holder.startswith(b"@") else "token" if b"!" in holder else "user"
    names = [(kind, holder.removeprefix(b"@")), ("role", role)]
    names += [(of, path[len(top) :]) for top, of in _OBJECTS.items() if path.startswith(top)]
    label = b"role %b of %b on %b" % (role, holder, path)
    return _part(label, (b"acl", propagates, path, holder, role), *names)


def _part(label: bytes, fields: tuple[bytes, ...], *names: ObjectRef) -> Part:
    kind = {b"member": b"group", b"guest": b"pool", b"storage": b"pool"}.get(fields[0], fields[0])
    return Part(label, b":".join([kind, *fields[1:]]), fields, None, frozenset(names))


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
