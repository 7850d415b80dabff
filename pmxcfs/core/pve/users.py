"""Parses user.cfg into single users, memberships and permissions, and edits it line by line.

Proxmox VE combines several of them in one line, so a line is too coarse a unit.

Source: ``parse_user_config`` in PVE::AccessControl.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from pmxcfs.core.pve.sections import is_significant, split_list

LINE_ORDER: Final = (b"user", b"token", b"group", b"pool", b"role", b"acl")
"""Proxmox VE ignores a reference to a later line."""

LINE_OF_ITEM: Final = {
    b"member": b"group",
    b"guest": b"pool",
    b"storage": b"pool",
    b"network": b"pool",
}
"""The type of line that lists each kind of item."""

FIELD_KEYS: Final = {
    b"user": ("", "enable", "expire", "firstname", "lastname", "email", "comment", "keys"),
    b"token": ("", "expire", "privsep", "comment"),
    b"group": ("", "comment"),
    b"pool": ("", "comment"),
    b"role": ("", "privs"),
    b"guest": ("pool", ""),
    b"acl": ("propagate", "", "", ""),
    b"member": ("", ""),
    b"storage": ("", ""),
    b"network": ("", ""),
}
"""The keys of a record's fields. A field without one is part of the record's name."""


class Record(NamedTuple):
    """One statement of user.cfg.

    Attributes:
        kind: the type of its line, or for an item of a list: ``member`` (of a group), or
            ``guest``, ``storage`` or ``network`` (of a pool).
        fields: for an item, the group or pool and the item. For a permission, the propagation flag,
            the path, the holder and the role. Otherwise the line's fields that are no such lists.
        text: a line that states only this.
    """

    kind: bytes
    fields: tuple[bytes, ...]
    text: bytes

    @property
    def name(self) -> bytes:
        """What identifies it in the file, and on the command line."""
        match self.kind:
            case b"user" | b"token":
                return self.fields[0]
            case b"member":
                return b"group:%b:%b" % self.fields
            case b"guest":  # a guest has only one pool
                return b"pool-of:" + self.fields[1]
            case b"storage" | b"network":  # only the latter has a slash
                return b"pool:%b:%b" % self.fields
            case b"acl":
                return b":".join([b"acl", *self.fields[1:]])
        return b"%b:%b" % (self.kind, self.fields[0])

    @property
    def guest(self) -> int | None:
        """The guest that a permission or a pool membership is for."""
        prefix = {b"guest": b"", b"acl": b"/vms/"}.get(self.kind)
        found = prefix is not None and re.fullmatch(prefix + rb"(\d{1,10})", self.fields[1])
        return int(found[1]) if found else None

    @property
    def login(self) -> bytes | None:
        """The user that it defines, or whose token or group membership it is."""
        if self.kind in (b"user", b"token"):
            return self.fields[0].partition(b"!")[0]
        return self.fields[1] if self.kind == b"member" else None

    @property
    def refers_to(self) -> set[bytes]:
        """The names of the users, tokens, groups, pools and roles without which it is void."""
        if self.kind != b"acl":
            return {self.login} if self.login else set()
        _, path, holder, role = self.fields
        names = {holder, holder.partition(b"!")[0], b"role:" + role}
        names |= {b"group:" + holder[1:]} if holder.startswith(b"@") else set()
        return names | ({b"pool:" + path[6:]} if path.startswith(b"/pool/") else set())


def records_of_line(line: bytes) -> list[Record] | None:
    """Parse a line; None if Proxmox VE skips it. A comment or a blank line has no records."""
    if not is_significant(line):
        return []
    kind, *fields = (each.strip() for each in line.strip().rstrip(b":").split(b":"))
    match (kind, *fields, *[b""] * (4 - len(fields))):
        case (b"user" | b"token", name, *_) if name:
            return [Record(kind, tuple(fields), line)]
        case (b"role", name, privileges, b"", b""):
            return [Record(kind, (name, b",".join(sorted(split_list(privileges)))), line)]
        case (b"group", name, users, comment, b""):
            group = Record(kind, (name, comment), _line(kind, name, b"", comment))
            return [group, *_items(b"member", name, users, b"group:%b:%b::")]
        case (b"pool", name, comment, guests, storages, *networks) if not networks[1:]:
            return [
                Record(kind, (name, comment), _line(kind, name, comment, b"", b"")),
                *_items(b"guest", name, guests, b"pool:%b::%b::"),
                *_items(b"storage", name, storages, b"pool:%b:::%b:"),
                *_items(b"network", name, b"".join(networks), b"pool:%b::::%b:"),
            ]
        case (b"acl", propagates, path, holders, roles):
            path = re.sub(rb"/+", b"/", path).rstrip(b"/") or b"/"
            pairs = ((x, role) for x in split_list(holders) for role in split_list(roles))
            permissions = ((propagates, path, *pair) for pair in pairs)
            return [Record(kind, each, _line(kind, *each)) for each in permissions] or None
    return None


@lru_cache(maxsize=32)
def records_in(content: bytes) -> Mapping[bytes, Record]:
    """Return the records of all lines that can be parsed, by name."""
    return {x.name: x for line in content.split(b"\n") for x in records_of_line(line) or ()}


def record_of(name: bytes, text: bytes) -> Record:
    """Return the record with this name and text."""
    return next(each for each in records_of_line(text) or () if each.name == name)


def with_records(content: bytes, changes: Mapping[bytes, Record | None]) -> bytes:
    """Replace, add or remove records by name. Lines that are not concerned keep their bytes."""
    present = records_in(content)
    new = [each for each in changes.values() if each is not None]
    items = defaultdict(list)
    for each in new:
        if each.kind in LINE_OF_ITEM:
            items[b"%b:%b" % (LINE_OF_ITEM[each.kind], each.fields[0])].append(each)

    def rewritten(line: bytes) -> list[bytes]:
        records = records_of_line(line) or []
        if not any(each.name in changes or each.name in items for each in records):
            return [line]
        staying = [each for each in records if each.name not in changes]
        if records[0].kind == b"acl":
            return [*_permission_lines(staying)]
        head = changes.get(records[0].name, records[0])
        return [_line_with_items(head, staying + items.get(head.name, []))] if head else []

    lines = [each for line in content.split(b"\n") for each in rewritten(line)]
    if lines[-1:] == [b""]:
        lines.pop()
    for kind in LINE_ORDER:
        added = (x for x in new if x.kind == kind and (kind == b"acl" or x.name not in present))
        place = _place_for(kind, lines)
        lines[place:place] = [_line_with_items(x, items.get(x.name, [])) for x in added]
    return b"".join(line + b"\n" for line in lines)


def logins_in(content: bytes) -> set[bytes]:
    """Return the enabled users, and their API tokens."""
    users = {x.name: x.fields[1:2] == (b"1",) for x in _of_kind(content, b"user")}
    is_enabled = {b"root@pam": True} | users
    names = (*is_enabled, *(each.name for each in _of_kind(content, b"token")))
    return {name for name in names if is_enabled.get(name.partition(b"!")[0])}


def extended_logins(before: bytes, after: bytes) -> set[bytes]:
    """Return the users and tokens of both versions that expire later afterwards, or never."""
    ends = expiries_in(before)
    return {name for name, end in expiries_in(after).items() if end > ends.get(name, end)}


def expiries_in(content: bytes) -> dict[bytes, float]:
    """Return the UNIX time at which each user and token expires; infinity for never."""
    times = {each.name: b"".join(each.fields[2:3]) for each in _of_kind(content, b"user")}
    times |= {each.name: b"".join(each.fields[1:2]) for each in _of_kind(content, b"token")}
    return {name: (x.isdigit() and float(x)) or math.inf for name, x in times.items()}


def grants_in(content: bytes) -> set[bytes]:
    """Return the permissions and group memberships, each as ``label_of`` words it."""
    return {label_of(each) for each in _of_kind(content, b"acl", b"member")}


def grants_more(old: Record, now: Record | None) -> bool:
    """Whether an old record may let anybody do more than the present one, or than its absence."""
    if now and (now.kind, now.fields) == (old.kind, old.fields):
        return False
    if now and old.kind == b"user":
        is_enabled = logins_in(old.text) - logins_in(now.text)
        has_other_keys = old.fields[7:] != now.fields[7:]
        return bool(is_enabled or extended_logins(now.text, old.text)) or has_other_keys
    if now and old.kind == b"role":
        return not {*old.fields[1].split(b",")} <= {*now.fields[1].split(b",")}
    return old.kind not in (b"group", b"pool")  # these grant nothing without members


def widened_by(old: bytes, now: bytes) -> set[bytes]:
    """Return the labels of the records by which an old file may allow more than the present one.

    A permission or a membership can also restrict what its holder gets from other ones.
    """
    present, records = records_in(now), records_in(old)
    wider = [each for name, each in records.items() if grants_more(each, present.get(name))]
    holders = {_holder(each) for each in _of_kind(old, b"acl", b"member")}
    for each in _of_kind(now, b"acl", b"member"):
        holder = _holder(each)
        is_affected = holder in holders or b"group:" + holder.removeprefix(b"@") in records
        if is_affected and each.name not in records:
            wider.append(each)
    return {each.name if each.kind in (b"user", b"token") else label_of(each) for each in wider}


def pools_in(content: bytes) -> dict[int, bytes]:
    """Return the pool of each guest that has one."""
    return {vmid: x.fields[0] for x in _of_kind(content, b"guest") if (vmid := x.guest)}


def label_of(record: Record) -> bytes:
    """Return a record's name as it appears in a sentence."""
    match (record.kind, *record.fields):
        case (b"member", group, user):
            return b"%b in group %b" % (user, group)
        case (b"guest", _, guest):
            return b"the pool of guest " + guest
        case (b"storage" | b"network", pool, item):
            return b"%b %b in pool %b" % (record.kind, item, pool)
        case (b"acl", _, path, holder, role):
            return b"role %b of %b on %b" % (role, holder, path)
    return b"%b %b" % (record.kind, record.fields[0])


_NAMING_USERS: Final = (b"token", b"group")


def _place_for(kind: bytes, lines: list[bytes]) -> int:
    """Return where a new line follows all that it can refer to, and precedes what refers to it."""
    rank = LINE_ORDER.index(kind)
    place, may_advance = 0, True
    for at, line in enumerate(lines, 1):
        each = line.partition(b":")[0].strip()
        if each in LINE_ORDER[rank + 1 :]:
            may_advance = False
        elif each in LINE_ORDER and (may_advance or (each == b"user" and kind in _NAMING_USERS)):
            place = at
    return place


def _holder(grant: Record) -> bytes:
    return grant.fields[2 if grant.kind == b"acl" else 1]


def _of_kind(content: bytes, *kinds: bytes) -> Iterator[Record]:
    return (each for each in records_in(content).values() if each.kind in kinds)


def _items(kind: bytes, owner: bytes, items: bytes, template: bytes) -> Iterator[Record]:
    return (Record(kind, (owner, each), template % (owner, each)) for each in split_list(items))


def _line(*fields: bytes) -> bytes:
    return b":".join(fields) + b":"


def _line_with_items(head: Record, items: list[Record]) -> bytes:
    def listed(kind: bytes) -> bytes:
        return b",".join(sorted({each.fields[1] for each in items if each.kind == kind}))

    if head.kind == b"group":
        return _line(b"group", head.fields[0], listed(b"member"), head.fields[1])
    if head.kind == b"pool":
        networks = filter(None, [listed(b"network")])  # older versions lack this field
        return _line(b"pool", *head.fields, listed(b"guest"), listed(b"storage"), *networks)
    return head.text


def _permission_lines(permissions: Iterable[Record]) -> Iterator[bytes]:
    """Holders of the same roles on a path share one line."""
    roles = defaultdict(list)
    for each in permissions:
        roles[each.fields[:3]].append(each.fields[3])
    holders = defaultdict(list)
    for (propagates, path, holder), names in roles.items():
        holders[propagates, path, b",".join(names)].append(holder)
    for (propagates, path, listed), names in holders.items():
        yield _line(b"acl", propagates, path, b",".join(names), listed)
