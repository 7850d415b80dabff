"""Finds the dependencies between entries of Proxmox VE's files, to detect merge conflicts.

An entry *names* the objects that it refers to. For example, a permission names its user. It cannot
be merged if the other side has removed that user.

An entry *claims* the resources that only one side of the merge may touch. For example, a vnet
claims its VLAN tag, because two vnets must not end up with the same tag.

An entry *holds* what belongs to it. For example, a guest holds its disks. It is a conflict if one
side removes a disk, and the other side attaches that disk to another guest.

All of these are also found in files that are not well formed.

The references are those of ``pmxcfs.core.pve.needs``. In addition, any word in the value of a
guest's or a section's setting counts as a reference to a storage, realm, mapping, CPU model, HA
group or SDN object of that name, which may cause a needless conflict. Comments, tags, a guest's own
name, a storage's ``content`` and the components of paths do not count.
"""

import re
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from pmxcfs.core.pve import firewalls
from pmxcfs.core.pve.entries import entries_of, is_comment
from pmxcfs.core.pve.files import (
    PLACEMENT_OF_GUEST,
    RULES_OF_GUEST,
    TABLE,
    Syntax,
    kind_of,
    owner_of,
)
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.pve.needs import (
    GUEST,
    HA_RESOURCE,
    object_defined_by,
    objects_named_by,
    templates_named_by,
)
from pmxcfs.core.pve.sections import by_name
from pmxcfs.core.three_way.files import File

ObjectRef = tuple[str, bytes]
"""A configuration object, identified by its kind and name, such as ``("user", b"ann@pve")``."""

_FIREWALL: Final = "the firewall's"
# No list of the settings that refer to a storage, a mapping or a zone would stay complete. So every
# word in a value counts as a reference to any such object with that name. That may cause a needless
# conflict, but only while that object is removed or in conflict itself.
_WORD: Final = "the name"
_KINDS_WITH_VMID: Final = (GUEST, HA_RESOURCE, RULES_OF_GUEST, PLACEMENT_OF_GUEST)

_PREFIXES: Final = {kind.defines: kind.prefix.encode() for kind in TABLE}
"""For each kind of object that sections define, what a reference puts before its name."""


_NAMED_BY_CRON: Final = dict.fromkeys((GUEST, _WORD), rb"\bvzdump (.*)")
_NAMED_BY_SECTIONS: Final = {_WORD: rb"^[ \t]+(?!content\b|comment\b)\S+[ \t]+(.*\S)"}
_NAMED_BY_GUESTS: Final = {_WORD: rb"^(?!name:|hostname:|tags:|lock:)[\w.]+:(.*)"}
_NAME_PATTERNS: Final = {
    **dict.fromkeys(_KINDS_WITH_VMID, rb"\d+"),
    _WORD: rb"(?<![\w./-])\w[\w.-]*(?![\w./=-])",  # neither a key, nor a part of a path
}
"""For each kind of object, the pattern that finds the single names in a matched value."""
_FIREWALL_NAME: Final = re.compile(rb"[+!]?(?:\w+/)?([a-z][\w-]*)")


class Links(NamedTuple):
    """How one version of an entry or a file is connected to the rest of its tree.

    Attributes:
        defines: the object that it defines, such as a storage or a user.
        names: the objects that it refers to.
        claims: resources that it uses exclusively, such as a VLAN tag. Two changes conflict if they
            come from different sides of the merge, and claim the same one.
        holds: things that belong to it, such as a guest's disks. Two changes conflict if they come
            from different sides, and each adds or removes the same one.
    """

    defines: ObjectRef | None = None
    names: frozenset[ObjectRef] = frozenset()
    claims: frozenset[ObjectRef] = frozenset()
    holds: frozenset[ObjectRef] = frozenset()


def links_of_entry(path: bytes, name: bytes, text: bytes) -> Links:
    """Return the links of an entry. A comment has none."""
    if is_comment(name):
        return Links()
    names = _names_in(path, text, {name: text})
    return Links(object_defined_by(path, name, text), names, _claims_in(path, text))


def links_of_file(file: File, base: File | None) -> Links:
    """Return the links of a file that is merged as a whole. ``base`` is its merge base."""
    defines = None if file.guest is None else (GUEST, b"%d" % file.guest.vmid)
    return Links(defines, *_names_and_claims(file, base), _held_by(file))


def _entries_in(file: File) -> Mapping[bytes, bytes]:
    if kind_of(file.path).syntax is Syntax.SECTIONS:  # also those after a missing empty line
        return {name: each.text for name, each in by_name(file.content).items()}
    return entries_of(file.path, file.content)


def _names_in(path: bytes, text: bytes, entries: Mapping[bytes, bytes]) -> frozenset[ObjectRef]:
    """Return the objects that these lines of a file refer to, such as users and storages."""
    names = {each for entry in entries.items() for each in objects_named_by(path, *entry)}
    if kind_of(path).syntax is Syntax.CRON:
        names |= _find_objects(_NAMED_BY_CRON, text)
    if owner := owner_of(path):
        names.add(owner)
    if path.endswith((b".cfg", b".conf")):
        names |= _find_objects(_NAMED_BY_SECTIONS, text)
    return frozenset(names)


def spellings(thing: ObjectRef | None) -> set[ObjectRef]:
    """Return the forms in which a reference to an object can be found in a configuration.

    For example, the storage ``nfs1`` can appear as a reference to a storage, or just as the word
    ``nfs1`` in some setting. The word for the CPU model ``fast`` is ``custom-fast``.
    """
    if thing is None:
        return set()
    kind, name = thing
    if kind in _KINDS_WITH_VMID or kind not in _PREFIXES:
        return {thing}
    return {thing, (_WORD, _PREFIXES[kind] + name)}


def _claims_in(path: bytes, text: bytes) -> frozenset[ObjectRef]:
    """Return the resources that ``text`` uses and that must not be shared, such as VLAN tags.

    ``text`` is the content of the file at ``path``, or one section of it.
    """
    claim = kind_of(path).claims
    if claim is None:
        return frozenset()
    return _find_objects({claim.what: claim.pattern.encode()}, text)


def _names_and_claims(
    file: File, base: File | None
) -> tuple[frozenset[ObjectRef], frozenset[ObjectRef]]:
    """Return the objects that a file refers to, and the resources that it reserves.

    For example, sdn/vnets.cfg refers to zones, and reserves VLAN tags. ``base`` is the file in the
    merge base. For guest and firewall configurations, only lines that are new since then count.
    """
    old = b"" if base is None else base.content
    if file.guest is not None:
        is_moved = base is not None and base.path != file.path
        new_lines = b"\n".join(set(file.content.split(b"\n")) - set(old.split(b"\n")))
        names = _find_objects(_NAMED_BY_GUESTS, new_lines)
        names |= {(GUEST, vmid) for vmid in templates_named_by(new_lines)}
        if is_moved:
            return names, frozenset([(PLACEMENT_OF_GUEST, b"%d" % file.guest.vmid)])
        return names, frozenset()
    names = _names_in(file.path, file.content, _entries_in(file))
    if kind_of(file.path).syntax is not Syntax.FIREWALL:
        return names, _claims_in(file.path, file.content)
    gained = Counter(firewalls.used_in(file.content)) - Counter(firewalls.used_in(old))
    used = (found[1] for each in gained if (found := _FIREWALL_NAME.match(each)))
    scopes = (b"", _scope_of(file))
    names |= {(_FIREWALL, name + scope) for name in used for scope in scopes}
    return names, frozenset()


def _held_by(file: File) -> frozenset[ObjectRef]:
    """Return the objects that a file owns.

    A guest's configuration owns its disks. Any other file owns the objects that it defines, such as
    storages, users or firewall aliases.
    """
    if file.guest is not None:
        return frozenset(("disk", x.encode()) for x in guest_of(file.content).exclusive_volumes)
    if kind_of(file.path).syntax is not Syntax.FIREWALL:
        objects = (object_defined_by(file.path, *entry) for entry in _entries_in(file).items())
        return frozenset(spelling for each in objects for spelling in spellings(each))
    defined = (name.removeprefix(b"+") for name in firewalls.defined_in(file.content))
    return frozenset((_FIREWALL, name + _scope_of(file)) for name in defined)


def _scope_of(firewall: File) -> bytes:
    """Return the suffix that makes the alias, IP set and group names of a firewall file unique.

    For example, the alias "web" in firewall/100.fw becomes "web in firewall/100.fw". The suffix is
    empty for cluster.fw, because every firewall can use its names.
    """
    return b"" if kind_of(firewall.path).is_global else b" in " + firewall.path


def _find_objects(patterns: Mapping[str, bytes], text: bytes) -> frozenset[ObjectRef]:
    return frozenset(
        (kind, name)
        for kind, pattern in patterns.items()
        for found in re.findall(pattern, text, re.MULTILINE)
        for name in (re.findall(_NAME_PATTERNS[kind], found) if kind in _NAME_PATTERNS else [found])
    )
