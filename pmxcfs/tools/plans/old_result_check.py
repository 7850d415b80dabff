"""Checks the result of a plan, for every command that writes: what would be newly wrong?

A planner does not need to foresee each way in which its changes can conflict with the rest of
/etc/pve. If it seems to need a special case for that, this module usually lacks a check.

The findings are decisions:

- A ``WARNING`` is harm. Its subject is the guest or the entry whose change causes it, and which the
  command should leave out. The operator can accept the reasons in ``ACCEPTABLE``, but no others.
- An ``EFFECT`` says that a guest which the plan writes cannot start. Writing it does no harm.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from functools import cache
from itertools import combinations
from typing import Final

from pmxcfs.pve import references, storages
from pmxcfs.pve.files import HA_RESOURCES, STORAGES
from pmxcfs.pve.guest_config import Asset, assets_of, blocks_of
from pmxcfs.pve.guests import identity_marks
from pmxcfs.pve.sections import seen_by_proxmox
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.plan import Files, node_of, places_of

ACCEPTABLE: Final = frozenset({Reason.ASSET_LOST, Reason.ASSET_DELETED, Reason.STORAGE_TAKEN})
"""The harm that only affects the guests concerned, and that an operator may want."""


@dataclass(frozen=True, slots=True)
class Context:
    """What is known besides the files.

    Attributes:
        members: the nodes of the cluster, or the name of a single host. Empty if unknown.
        deleted: whether a guest's volume or snapshot is known to have been deleted since the
            plan's content was current. A volume that exists may be a later one with that name.
        origin: the tree from which the plan takes its content. Guests and storages that share
            something there do so on purpose.
        is_absent: whether a volume is known not to exist now, as with a mistyped name.
    """

    members: AbstractSet[str] = frozenset()
    deleted: Callable[[int, Asset], bool] = lambda _vmid, _asset: False
    origin: Files = field(default_factory=dict)
    is_absent: Callable[[int, Asset], bool] = lambda _vmid, _asset: False


def check_result(before: Files, after: Files, context: Context) -> list[Decision]:
    """Return what is wrong with the files after a plan, and was not wrong before it."""
    old = _Tree(before)
    new = _Tree(after)
    changed = [vmid for vmid in new.guests if new.guests[vmid] != old.guests.get(vmid)]
    findings = [*_ha_without_guest(old, new), *_duplicate_storages(old, new, context.origin)]
    if old.guests != new.guests:
        assets = cache(assets_of)
        origin = _Tree(context.origin)
        findings += _duplicates(changed, old, new, origin, assets)
        findings += _attached_twice(changed, old, new, origin)
        findings += _lost_assets(old, new, context, assets)
        findings += _deleted_assets(changed, old, new, context, assets)
    findings += _unavailable_storages(old, new)
    findings += _guests_on_other_nodes(old, new, context.members)
    return findings


def unavailable_storages(files: Files) -> dict[int, set[bytes]]:
    """Return the storages that each guest needs and cannot use on its node."""
    return _Tree(files).unavailable_storages()


def orphaned_resources(files: Files) -> list[bytes]:
    """Return the names of the HA resources that have no guest."""
    return [*_Tree(files).orphaned_resources().values()]


_Assets = Callable[[bytes], Mapping[Asset, str]]


class _Tree:
    def __init__(self, files: Files) -> None:
        self.places = places_of(files)
        self.guests = {vmid: files[path] for vmid, path in sorted(self.places.items())}
        self.storages = seen_by_proxmox(files.get(STORAGES, b""))
        self.resources = seen_by_proxmox(files.get(HA_RESOURCES, b""))

    def unavailable_storages(self) -> dict[int, set[bytes]]:
        return {
            vmid: storages.unavailable(self.storages, text, node_of(self.places[vmid]).encode())
            for vmid, text in self.guests.items()
        }

    def orphaned_resources(self) -> dict[int, bytes]:
        """Return the HA resources whose guest is missing, or is of the other type."""
        return {
            vmid: name
            for name, section in self.resources.items()
            for vmid in references.guests_named(HA_RESOURCES, section)
            if section.type != references.resource_type(self.places.get(vmid, b""))
        }


def _ha_without_guest(old: _Tree, new: _Tree) -> Iterator[Decision]:
    """One such resource makes Proxmox's HA manager fail in every round, for all guests."""
    earlier = old.orphaned_resources()
    for vmid, name in new.orphaned_resources().items():
        if vmid not in earlier:
            is_entry_new = name not in old.resources or vmid not in old.places
            subject = Entry(HA_RESOURCES, name) if is_entry_new else vmid
            yield Kind.WARNING.of(subject, Reason.HA_WITHOUT_GUEST)


def _duplicates(
    changed: list[int], old: _Tree, new: _Tree, origin: _Tree, assets: _Assets
) -> Iterator[Decision]:
    def volumes(text: bytes) -> set[str]:
        return {each.name for each in assets(text) if each.snaptime is None}

    for reason, marks_of in (
        (Reason.DUPLICATE_IDENTITY, identity_marks),
        (Reason.DUPLICATE_VOLUME, volumes),
    ):
        owners = defaultdict(list)
        for vmid, text in new.guests.items():
            for mark in marks_of(text):
                owners[mark].append(vmid)
        for vmid in changed:
            shared = defaultdict(list)
            for mark in sorted(marks_of(new.guests[vmid]) - marks_of(old.guests.get(vmid, b""))):
                was_its_own = mark in marks_of(origin.guests.get(vmid, b""))
                for other in owners[mark]:
                    is_intended = was_its_own and mark in marks_of(origin.guests.get(other, b""))
                    if other != vmid and not is_intended:
                        shared[other].append(mark)
                        break
            for other, marks in shared.items():
                yield Kind.WARNING.of(vmid, reason, marks, other=str(other))


def _attached_twice(
    changed: list[int], old: _Tree, new: _Tree, origin: _Tree
) -> Iterator[Decision]:
    def repeated(tree: _Tree, vmid: int) -> set[str]:
        lines = blocks_of(tree.guests.get(vmid, b""))[0].lines
        attached = (line for line in lines if not line.key.startswith("unused"))
        counts = Counter(volume for line in attached for volume in line.volumes)
        return {volume for volume, count in counts.items() if count > 1}

    for vmid in changed:
        volumes = repeated(new, vmid)
        if volumes and (added := volumes - repeated(old, vmid) - repeated(origin, vmid)):
            yield Kind.WARNING.of(vmid, Reason.ATTACHED_TWICE, sorted(added))


def _lost_assets(old: _Tree, new: _Tree, context: Context, assets: _Assets) -> Iterator[Decision]:
    """A volume may pass to another guest. A snapshot belongs to one guest."""
    volumes = {x for text in new.guests.values() for x in assets(text) if x.snaptime is None}
    texts = {*new.guests.values()}
    for vmid, text in old.guests.items():
        result = new.guests.get(vmid, b"")
        if result.startswith(text):  # it is unchanged, or a truncated file is completed
            continue
        if text in texts:  # it was a copy of another guest's file
            continue
        gone = assets(text).keys() - assets(result).keys() - volumes
        if lost := sorted(str(each) for each in gone if not context.is_absent(vmid, each)):
            yield Kind.WARNING.of(vmid, Reason.ASSET_LOST, lost)


def _deleted_assets(
    changed: list[int], old: _Tree, new: _Tree, context: Context, assets: _Assets
) -> Iterator[Decision]:
    """A volume also counts as named again if another key has it now, since names are reused."""
    for vmid in changed:
        named_again = assets(new.guests[vmid]).items() - assets(old.guests.get(vmid, b"")).items()
        if deleted := sorted(str(each) for each, _ in named_again if context.deleted(vmid, each)):
            yield Kind.WARNING.of(vmid, Reason.ASSET_DELETED, deleted)


def _duplicate_storages(old: _Tree, new: _Tree, origin: Files) -> Iterator[Decision]:
    """Two storages on one pool list each other's volumes, which then look unused."""
    if old.storages == new.storages:
        return
    earlier = (old.storages, seen_by_proxmox(origin.get(STORAGES, b"")))
    by_location = defaultdict(list)
    for name, section in new.storages.items():
        by_location[storages.location_of(section) or name].append(name)
    for one, other in (pair for names in by_location.values() for pair in combinations(names, 2)):
        is_intended = any(storages.overlap(each.get(one), each.get(other)) for each in earlier)
        if storages.overlap(new.storages[one], new.storages[other]) and not is_intended:
            is_unchanged = storages.is_same_location(old.storages.get(one), new.storages[one])
            changed, unchanged = (other, one) if is_unchanged else (one, other)
            subject = Entry(STORAGES, changed)
            yield Kind.WARNING.of(subject, Reason.DUPLICATE_STORAGE, other=printable(unchanged))


def _unavailable_storages(old: _Tree, new: _Tree) -> Iterator[Decision]:
    earlier = old.unavailable_storages()
    deprived = defaultdict(list)
    for vmid, names in new.unavailable_storages().items():
        node = node_of(new.places[vmid])
        has_moved = new.places[vmid] != old.places.get(vmid)
        for name in sorted(names):
            if not has_moved and name in earlier[vmid]:
                continue
            if not has_moved and name in storages.needed_by(old.guests[vmid]):
                deprived[name].append(str(vmid))
            else:
                storage = printable(name)
                yield Kind.EFFECT.of(vmid, Reason.STORAGE_UNAVAILABLE, storage=storage, node=node)
    for name, vmids in deprived.items():
        yield Kind.WARNING.of(Entry(STORAGES, name), Reason.STORAGE_TAKEN, vmids)


def _guests_on_other_nodes(old: _Tree, new: _Tree, members: AbstractSet[str]) -> Iterator[Decision]:
    for vmid, path in sorted(new.places.items()):
        if members and path != old.places.get(vmid) and node_of(path) not in members:
            yield Kind.EFFECT.of(vmid, Reason.NOT_A_MEMBER, node=node_of(path))
