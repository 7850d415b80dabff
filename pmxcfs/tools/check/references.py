"""Checks that guests, jobs and rules still find what they refer to, and do not conflict."""

import re
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from itertools import combinations
from typing import Final

from pmxcfs.core.pve import firewalls, references, storages, users, wireguard
from pmxcfs.core.pve.entries import entries_of, guests_of, meaning_of
from pmxcfs.core.pve.files import (
    HA_RESOURCES,
    HA_RULES,
    REPLICATION,
    SDN_FABRICS,
    STORAGES,
    TABLE,
    WIREGUARD_KEYS,
    Role,
    guest_owning,
    kind_of,
    owner_of,
)
from pmxcfs.core.pve.guests import differ_only_plainly
from pmxcfs.core.pve.needs import (
    DEFINED_IN,
    GUEST,
    NODE,
    STORAGE,
    STORAGE_OFFER_KEYS,
    USERS,
    Configuration,
    Need,
    needs_of_entry,
    needs_of_guest,
    storages_of_volumes,
)
from pmxcfs.core.pve.sections import Section
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.check.comparison import Comparison, Finding, storage_not_asked
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.plan import node_of

_JOBS: Final = b"jobs.cfg"
_REFERRING: Final = (
    *(kind.paths.encode() for kind in TABLE if kind.guests or kind.needs),
    b"vzdump.cron",
    USERS,
)

CLUSTER_FIREWALL: Final = b"firewall/cluster.fw"

_Deprived = defaultdict[tuple[int | EntryName, Finding], list[str]]
"""Who would lose each object that the plan changes or removes."""


_NAMED_AFTER_GUESTS: Final = (HA_RESOURCES, REPLICATION, USERS)
"""An entry of these files that names a guest is a setting of that guest alone."""


def check_references(trees: Comparison) -> Iterator[Decision]:
    """Yield the findings about references, storages and HA rules."""
    deprived: _Deprived = defaultdict(list)
    changes_definitions = any(_changes_definitions(trees, x) for x in {*DEFINED_IN.values()})
    for vmid in sorted(trees.after.places) if changes_definitions else trees.guests:
        if vmid in trees.after.places and (changes_definitions or not _has_same_needs(trees, vmid)):
            yield from _of_guest(trees, vmid, deprived)
    loses_guests = not trees.present.places.items() <= trees.after.places.items()
    for path in _REFERRING:
        if path in trees.paths or (path != USERS and (changes_definitions or loses_guests)):
            for name in trees.after.entries(path):
                yield from _of_entry(trees, EntryName(path, name), deprived)
    for (subject, reason), dependants in deprived.items():
        yield Kind.WARNING.of(subject, reason, dict.fromkeys(dependants))
    yield from _files_of_other_guests(trees)
    yield from _secrets_without_owner(trees)
    yield from _dropped_later_guests(trees)
    if STORAGES in trees.paths:
        yield from _duplicate_storages(trees)
        yield from _moving_storages(trees)
    if CLUSTER_FIREWALL in trees.paths:
        yield from _deprived_firewalls(trees)
    if HA_RULES in trees.paths:
        yield from _conflicting_rules(trees)
    if not trees.paths.isdisjoint((SDN_FABRICS, WIREGUARD_KEYS)):
        yield from _interfaces_without_key(trees)


def _changes_definitions(trees: Comparison, path: bytes) -> bool:
    """Whether a reference to an object in this file could resolve differently afterwards."""
    if path != STORAGES or path not in trees.paths:
        return path in trees.paths

    def offers(tree: Configuration) -> dict[bytes, list[list[bytes]]]:
        sections = tree.sections(STORAGES).items()
        return {name: [each.values(key) for key in STORAGE_OFFER_KEYS] for name, each in sections}

    return offers(trees.before) != offers(trees.after)


def _has_same_needs(trees: Comparison, vmid: int) -> bool:
    is_in_place = trees.present.places.get(vmid) == trees.after.places[vmid]
    return is_in_place and differ_only_plainly(trees.present.guest(vmid), trees.after.guest(vmid))


def _of_guest(trees: Comparison, vmid: int, deprived: _Deprived) -> Iterator[Decision]:
    path = trees.after.places[vmid]
    node = node_of(path)
    # A guest that is lost, or on another node, cannot start there now either.
    arrives = trees.present.places.get(vmid) != path or not trees.present.guest(vmid).strip()
    is_written = path in trees.paths
    if is_written and arrives and not trees.after.provides(Need(NODE, node.encode())):
        yield Kind.EFFECT.of(vmid, Finding.NOT_A_MEMBER, node=node)
    for need in sorted(needs_of_guest(path, trees.after.guest(vmid))):
        if trees.after.provides(need):
            continue
        is_old = not is_written or need in needs_of_guest(path, trees.before.guest(vmid))
        if is_old and trees.before.provides(need):
            reason = Finding.STORAGE_TAKEN if need.what == STORAGE else Finding.STILL_NEEDED
            name = str(vmid) if need.what == STORAGE else f"guest {vmid}"
            deprived[_definition_of(trees, need), reason].append(name)
        elif need.what == "vnet" or not is_written:  # it may be a bridge of the host
            continue
        elif arrives and need.what == STORAGE:
            storage = printable(need.name)
            yield Kind.EFFECT.of(vmid, Finding.STORAGE_UNAVAILABLE, storage=storage, node=node)
        elif arrives:
            yield Kind.EFFECT.of(vmid, Finding.CANNOT_START, [name_of_need(need)])
        elif not is_old and (trees.origin.provides(need) or not trees.context.is_newer):
            yield Kind.WARNING.of(vmid, Finding.REFERENCE_BROKEN, [name_of_need(need)])
    if STORAGES in trees.paths and not trees.context.is_newer:
        old, new = (storages_of_volumes(path, x.guest(vmid)) for x in (trees.before, trees.after))
        for need in sorted(old & new):
            if trees.before.provides(need) and not trees.after.provides(need):
                deprived[_definition_of(trees, need), Finding.STORAGE_TAKEN].append(str(vmid))


def _of_entry(trees: Comparison, entry: EntryName, deprived: _Deprived) -> Iterator[Decision]:
    def needs_in(tree: Configuration) -> set[Need]:
        text = tree.entries(entry.path).get(entry.name)
        return needs_of_entry(*entry, text) if text else set()

    needs = needs_in(trees.after)
    is_written = entry.path in trees.paths
    old = needs_in(trees.before) if is_written else needs
    is_changed_setting = entry.path in _NAMED_AFTER_GUESTS and _changes_meaning(trees, entry)
    for need in sorted(needs):
        applies_anew = need.what == GUEST and (need not in old or is_changed_setting)
        is_provided = trees.after.provides(need)
        if applies_anew and (is_provided or need in old) and trees.is_later_guest(int(need.name)):
            yield Kind.WARNING.of(entry, Finding.MEANT_FOR_ANOTHER, [name_of_need(need)])
        elif is_provided:
            continue
        elif entry.path == HA_RESOURCES and need.what == GUEST:
            # One such resource makes Proxmox's HA manager fail in every round, for all guests.
            if need not in needs_in(trees.present):
                yield Kind.WARNING.of(entry, Finding.HA_WITHOUT_GUEST)
            elif trees.present.provides(need):
                yield Kind.WARNING.of(int(need.name), Finding.HA_WITHOUT_GUEST)
        elif _dangled_before(trees, entry, need, old):
            continue
        elif need not in old:
            yield Kind.WARNING.of(entry, Finding.REFERENCE_BROKEN, [name_of_need(need)])
        elif entry.path != USERS:
            dependant = f"{printable(entry.name)} in {printable(entry.path)}"
            deprived[_definition_of(trees, need), Finding.STILL_NEEDED].append(dependant)


def _changes_meaning(trees: Comparison, entry: EntryName) -> bool:
    old, new = (x.entries(entry.path).get(entry.name, b"") for x in (trees.before, trees.after))
    return old != new and meaning_of(entry.path, old) != meaning_of(entry.path, new)


def _dangled_before(trees: Comparison, entry: EntryName, need: Need, old: set[Need]) -> bool:
    """People grant permissions for future VMIDs, and keep jobs for guests that are long gone."""
    if need in old and not trees.before.provides(need):
        return True
    in_origin = entry.name in trees.origin.entries(entry.path) and not trees.origin.provides(need)
    return in_origin and (trees.context.is_newer or not old)


def _files_of_other_guests(trees: Comparison) -> Iterator[Decision]:
    """Yield each firewall that was written for a guest which does not have that VMID afterwards."""
    for path in sorted(trees.paths & trees.after.files.keys()):
        if (vmid := guest_owning(path)) is None:
            continue
        if vmid in trees.origin.places and vmid not in trees.after.places:
            yield Kind.WARNING.of(path, Finding.GUEST_IS_GONE)
        elif trees.is_later_guest(vmid) and trees.after.files[path] != trees.before.files.get(path):
            yield Kind.WARNING.of(path, Finding.MEANT_FOR_ANOTHER, [f"guest {vmid}"])


def _secrets_without_owner(trees: Comparison) -> Iterator[Decision]:
    """Proxmox VE deletes a secret with its entry. A later entry of that name would inherit it."""
    returning = (trees.paths & trees.after.files.keys()) - trees.present.files.keys()
    for path in sorted(returning) if not trees.context.is_newer else ():
        owner = defining_entry(path)
        is_gone = owner and owner.name not in trees.after.entries(owner.path)
        if owner and is_gone and owner.name in trees.origin.entries(owner.path):
            yield Kind.WARNING.of(path, Finding.OWNER_IS_GONE)


def defining_entry(secret: bytes) -> EntryName | None:
    """Return the storage, realm or metric server to which a private file belongs."""
    what, name = owner_of(secret) or ("", b"")
    is_owned = what in DEFINED_IN and kind_of(secret).role is Role.SECRET
    return EntryName(DEFINED_IN[what], name) if is_owned else None


def _deprived_firewalls(trees: Comparison) -> Iterator[Decision]:
    """Object if a firewall uses a security group, an IP set or an alias that would disappear."""
    texts = (tree.files.get(CLUSTER_FIREWALL, b"") for tree in (trees.before, trees.after))
    old, new = ({*firewalls.defined_in(text)} for text in texts)
    dependants = [
        printable(path)
        for path, text in sorted(trees.after.files.items())
        if path.endswith(b".fw") and path != CLUSTER_FIREWALL
        if not (old - new).isdisjoint(firewalls.used_in(text))
    ]
    if dependants:
        yield Kind.WARNING.of(CLUSTER_FIREWALL, Finding.STILL_NEEDED, dependants)


def unresolved_in_firewalls(files: Mapping[bytes, bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield each firewall with the names in its rules that neither it nor the cluster's defines."""
    shared = {*firewalls.defined_in(files.get(CLUSTER_FIREWALL, b""))}
    for path in sorted(path for path in files if path.endswith(b".fw")):
        names = {*firewalls.used_in(files[path])} - shared - {*firewalls.defined_in(files[path])}
        yield from ((path, x) for x in sorted(names) if re.fullmatch(rb"\+?[a-z][\w-]*", x))


def _interfaces_without_key(trees: Comparison) -> Iterator[Decision]:
    """Proxmox VE deletes an interface's key with it, and makes a new one if the name returns."""
    old, new = (wireguard.private_keys(tree.files) for tree in (trees.before, trees.after))
    origin = {} if trees.context.is_single_file else wireguard.private_keys(trees.origin.files)
    pairs = {(x.public_key, key) for keys in (old, origin) for x, key in keys.items() if key}
    for interface, key in new.items():
        if old.get(interface) == key or wireguard.may_be_pair(interface.public_key, key, pairs):
            continue
        if interface in old:
            dependant = f"{printable(interface.entry)} in {printable(SDN_FABRICS)}"
            yield Kind.WARNING.of(WIREGUARD_KEYS, Finding.STILL_NEEDED, [dependant])
        else:
            needed = f"the key of {printable(interface.name)} in {printable(WIREGUARD_KEYS)}"
            entry = EntryName(SDN_FABRICS, interface.entry)
            yield Kind.WARNING.of(entry, Finding.REFERENCE_BROKEN, [needed])


def _dropped_later_guests(trees: Comparison) -> Iterator[Decision]:
    """An old version of a job or a rule says nothing about a guest that did not exist then."""
    for path in sorted(trees.paths & {_JOBS, HA_RULES}) if not trees.context.is_newer else ():
        old = trees.before.sections(path)
        for name, section in trees.after.sections(path).items():
            if name in old and old[name] != section:
                dropped = _selected(trees.before, path, old[name])
                dropped -= _selected(trees.after, path, section)
                if later := sorted(filter(trees.is_later_guest, dropped)):
                    reason = Finding.NEWER_GUEST_DROPPED
                    yield Kind.WARNING.of(EntryName(path, name), reason, map(str, later))


def _selected(tree: Configuration, path: bytes, section: Section) -> set[int]:
    if {*section.values("all")} - {b"0"}:
        return tree.places.keys() - {int(x) for x in section.items("exclude") if x.isdigit()}
    if pools := section.values("pool"):
        members = users.pools_in(tree.files.get(USERS, b""))
        return {vmid for vmid, pool in members.items() if pool in pools}
    return guests_of(path, section.name, section.text)


def _duplicate_storages(trees: Comparison) -> Iterator[Decision]:
    """Two storages on one pool list each other's volumes, which then look unused."""
    old, new, origin = (x.sections(STORAGES) for x in (trees.before, trees.after, trees.origin))
    by_location = defaultdict(list)
    for name, section in new.items():
        by_location[storages.location_of(section) or name].append(name)
    for one, other in (pair for names in by_location.values() for pair in combinations(names, 2)):
        is_intended = any(storages.overlap(x.get(one), x.get(other)) for x in (old, origin))
        if storages.overlap(new[one], new[other]) and not is_intended:
            changed, unchanged = (other, one) if _is_unchanged(old, new, one) else (one, other)
            subject = EntryName(STORAGES, changed)
            yield Kind.WARNING.of(subject, Finding.DUPLICATE_STORAGE, other=printable(unchanged))


def _moving_storages(trees: Comparison) -> Iterator[Decision]:
    """A storage that has volumes where it is now would lose them. A mistyped path has none."""
    moving = storages.moved(trees.before.sections(STORAGES), trees.after.sections(STORAGES))
    inventory = trees.context.inventory
    nodes = sorted({inventory.node, *map(node_of, trees.present.places.values())} - {""})
    for name in sorted(moving) if not trees.context.is_newer else ():
        listings = [inventory.listing(node, name) for node in nodes]
        is_lost = name not in trees.present.sections(STORAGES)  # then its last version was right
        if any(listings) or is_lost:
            yield Kind.WARNING.of(EntryName(STORAGES, name), Finding.STORAGE_MOVES)
        elif all(each is None for each in listings):
            yield storage_not_asked(EntryName(STORAGES, name), inventory)


def _conflicting_rules(trees: Comparison) -> Iterator[Decision]:
    """Proxmox VE ignores all node affinity rules that share a resource."""
    old, new = trees.before.sections(HA_RULES), trees.after.sections(HA_RULES)
    origin = trees.origin.sections(HA_RULES)
    known = {*_rules_sharing_a_resource(old), *_rules_sharing_a_resource(origin)}
    for one, other in sorted({*_rules_sharing_a_resource(new)} - known):
        changed, unchanged = (other, one) if _is_unchanged(old, new, one) else (one, other)
        subject = EntryName(HA_RULES, changed)
        yield Kind.WARNING.of(subject, Finding.RULES_CONFLICT, other=printable(unchanged))


def rules_without(resources: Container[bytes], old: bytes, planned: bytes) -> list[bytes]:
    """Return the HA rules that had one of these resources in an old file, and would lack it.

    Proxmox VE removes a resource from its rules when it deletes it.
    """
    then, afterwards = (
        {name: guests_of(HA_RULES, name, text) for name, text in entries_of(HA_RULES, x).items()}
        for x in (old, planned)
    )
    return [
        name
        for name, vmids in then.items()
        if any(b"%d" % vmid in resources for vmid in vmids - afterwards.get(name, set()))
    ]


def _rules_sharing_a_resource(rules: Mapping[bytes, Section]) -> Iterator[tuple[bytes, bytes]]:
    names = defaultdict(list)
    for name, rule in sorted(rules.items()):
        if rule.type == b"node-affinity" and not references.is_disabled(rule):
            for vmid in references.guests_named(HA_RULES, rule):
                names[vmid].append(name)
    return (pair for each in names.values() for pair in combinations(each, 2))


def _is_unchanged(old: Mapping[bytes, Section], new: Mapping[bytes, Section], name: bytes) -> bool:
    return name in old and old[name].meaning == new[name].meaning


def _definition_of(trees: Comparison, need: Need) -> int | EntryName:
    if need.what == GUEST:
        return int(need.name)
    return EntryName(DEFINED_IN[need.what], trees.before.entry_for(need))


def name_of_need(need: Need) -> str:
    """Return a need as it appears in a sentence."""
    content = f" with the content type {printable(need.types[0])}" if need.types else ""
    node = f" on {printable(need.node)}" if need.node else ""
    return f"{need.what} {printable(need.name)}{content if need.what == STORAGE else ''}{node}"
