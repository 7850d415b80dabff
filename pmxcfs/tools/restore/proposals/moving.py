"""Plans the move of a node's guests, files and references to another node.

A renamed host keeps its hardware, so everything follows it. A dead host may come back, and its
disks and devices do not move. So only what its guests need changes, and the rest is listed.
"""

from collections.abc import Iterator

from pmxcfs.core.pve import references
from pmxcfs.core.pve.files import HA_RESOURCES, HA_STATUS, REPLICATION, STORAGES, Role, kind_of
from pmxcfs.core.pve.guests import Disk, guest_of, is_replicable, lock_of
from pmxcfs.core.pve.needs import STORAGE, needs_of_guest
from pmxcfs.core.pve.sections import Section, by_name, joined, sections_of
from pmxcfs.core.terminal.output import join_words, printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import is_temporary_file, is_within
from pmxcfs.tools.check import Ask, ask_nothing
from pmxcfs.tools.check.comparison import storage_not_asked
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    FileChange,
    Files,
    Plan,
    Snapshot,
    files_after,
    places_of,
)
from pmxcfs.tools.settling.settle import settle_as_one


def plan_move(
    present: Snapshot,
    old: str,
    new: str,
    *,
    is_rename: bool,
    takes_all: bool = False,
    ask: Ask = ask_nothing,
) -> Plan:
    """Return what is still to do. Applying any first part of it leaves the rest as the plan."""
    move = _Move(present, old, new)
    plan = move.rename() if is_rename else move.take_over(takes_all=takes_all)
    after = files_after(present.files, plan.changes)
    context = ask(present.files, after)
    settled = settle_as_one(present.files, plan.changes, context)
    if settled.failures:
        return settled
    findings = [*settled.decisions, *_doubts_about_volumes(plan, after, new, context.inventory)]
    cannot_start = {each.subject for each in findings}
    decisions = (
        x for x in plan.decisions if x.reason is not Reason.CAN_RUN or x.subject not in cannot_start
    )
    edits = (each for each in plan.changes if not each.shows_lines)
    return Plan(plan.changes, [*effects_of(edits), *findings, *decisions])


def _doubts_about_volumes(
    plan: Plan, after: Files, new: str, inventory: Inventory
) -> Iterator[Decision]:
    """With Proxmox VE, a guest only "can run" if the new node sees its disks and its ISO images."""
    places = places_of(after)
    for each in plan.decisions if inventory.has_proxmox else ():
        if each.reason in (Reason.CAN_RUN, Reason.USES_REPLICA) and isinstance(each.subject, int):
            guest = guest_of(after[places[each.subject]])
            volumes = {x for x in guest.attached if not x.startswith("/")} | guest.files_on_storages
            answers = {volume: inventory.has(new, volume) for volume in sorted(volumes)}
            if absent := [volume for volume, exists in answers.items() if exists is False]:
                yield Kind.EFFECT.of(each.subject, Reason.VOLUMES_NOT_ON_NODE, absent, new=new)
            if unknown := [volume for volume, exists in answers.items() if exists is None]:
                yield storage_not_asked(each.subject, inventory, unknown)


class _Move:
    """Edits references first: replication takes a guest that arrives early for a stolen one."""

    def __init__(self, present: Snapshot, old: str, new: str) -> None:
        self._present = present
        self._old = old
        self._new = new
        self._names = old.encode(), new.encode()
        self._home, self._new_home = (b"nodes/" + name for name in self._names)
        self._files = {x: text for x, text in present.files.items() if not is_temporary_file(x)}
        self._own = sorted(path for path in self._files if is_within(path, self._home))
        self._missing_vnets = references.vnets_missing_on(self._files, new.encode())
        self._storages = by_name(self._files.get(STORAGES, b""))
        self._jobs = references.replication_jobs(self._files.get(REPLICATION, b""))
        self._plan = Plan()
        self._decide = self._plan.decisions.append

    def rename(self) -> Plan:
        plan = self._plan
        files = self._files
        for path, text in sorted(files.items()):
            if kind_of(path).role is not Role.RUNTIME:
                self._edit(path, references.with_node_renamed(path, text, *self._names))
            elif is_within(path, self._home) or self._places(path):  # HA would fence the old name
                plan.changes.append(FileChange(path, files.pop(path), None))
        for path in sorted(files.keys() & self._own):
            kind = kind_of(path)
            if kind.role is Role.SECRET and kind.module:
                self._decide(Kind.NOTE.of(path, Reason.CERTIFICATE_OF_OLD_NAME))
            elif (target := self._target(path)) in files:
                self._decide(Kind.NOTE.of(path, Reason.TARGET_EXISTS, target=printable(target)))
            else:
                self._move(path)
        self._move_directories()
        self._list_references(Reason.RENAME_BY_HAND)
        return plan

    def take_over(self, *, takes_all: bool) -> Plan:
        files = self._files
        moved = {}
        for vmid, path in self._guests_to_take():
            if not takes_all and (stays := self._why_it_stays(vmid, files[path])):
                self._decide(stays)
            else:
                moved[vmid] = path
        needs = (need for path in moved.values() for need in needs_of_guest(path, files[path]))
        needed = {need.name for need in needs if need.what == STORAGE}
        needed |= {
            x.storage for path in moved.values() for x in guest_of(files[path]).disks.values()
        }
        used = [x for name, x in self._storages.items() if name in needed]
        needed |= {base.partition(b":")[0] for each in used for base in each.values("base")}
        storages = [
            self._with_new_node(each) if each.name in needed else each
            for each in sections_of(files.get(STORAGES, b""))
        ]
        self._edit(STORAGES, joined(storages))
        jobs = [
            references.following_guest(each, *self._names)
            if references.guests_named(REPLICATION, each) & moved.keys()
            else each
            for each in sections_of(files.get(REPLICATION, b""))
        ]
        self._edit(REPLICATION, joined(jobs))
        offered = by_name(joined(storages))
        for vmid, path in moved.items():
            self._note_ties(vmid, files[path], offered)
            self._move(path)
        if moved and any(map(self._places, (b"jobs.cfg", b"vzdump.cron"))):
            self._decide(Kind.EFFECT.of(self._old, Reason.JOBS_STAY))
        self._list_references(Reason.NAMES_DEAD_NODE)
        return self._plan

    def _guests_to_take(self) -> Iterator[tuple[int, bytes]]:
        """Yield the guests that HA does not recover. Source: PVE::HA::Manager."""
        managed = references.managed_guests(self._files.get(HA_RESOURCES, b""))
        services = references.ha_services(self._files.get(HA_STATUS, b""))
        for path in self._own:
            if (guest := parse_guest_path(path)) is None:
                continue
            if managed.get(guest.vmid, b"disabled") == b"disabled":
                yield guest.vmid, path
            elif (state := services.get(guest.vmid, ("", ""))[1]) in ("error", "freeze"):
                self._decide(
                    Kind.IMPOSSIBLE.of(guest.vmid, Reason.HA_DOES_NOT_RECOVER, state=state)
                )
            else:
                self._decide(Kind.NOTE.of(guest.vmid, Reason.LEFT_TO_HA))

    def _why_it_stays(self, vmid: int, text: bytes) -> Decision | None:
        """Decide whether a guest stays where it is, because it cannot run on the new node."""
        local = references.local_disks(text, self._storages)
        if not local or self._replicated_disks(vmid, text):
            return None
        if others := sorted(self._nodes_with_replica(vmid) - {self._new}):
            facts = {"nodes": join_words(others, "or"), "old": self._old, "node": others[0]}
            return Kind.KEPT.of(vmid, Reason.REPLICA_ELSEWHERE, **facts)
        volumes = [each for each in guest_of(text).attached if not each.startswith("/")]
        if len(local) == len(volumes):
            return Kind.KEPT.of(vmid, Reason.ONLY_LOCAL_DISKS, old=self._old)
        return None

    def _nodes_with_replica(self, vmid: int) -> set[str]:
        jobs = [job for job in self._jobs.get(vmid, []) if not job.values("remove_job")]
        nodes = references.nodes_in(jobs, "target")
        if self._old in nodes:  # an interrupted move has turned the job around already
            nodes |= references.nodes_in(jobs, "source")
        return nodes - {self._old}

    def _replicated_disks(self, vmid: int, text: bytes) -> list[Disk]:
        """Return the disks that a job copies to the new node."""
        if self._new not in self._nodes_with_replica(vmid):
            return []
        return [
            disk
            for disk in references.local_disks(text, self._storages)
            if is_replicable(disk, text)
        ]

    def _with_new_node(self, storage: Section) -> Section:
        old, new = self._names
        nodes = storage.items("nodes")
        if not references.is_shared(storage) or old not in nodes or new in nodes:
            return storage
        self._decide(
            Kind.UNCHECKED.of(printable(storage.name), Reason.STORAGE_REACHABLE, new=self._new)
        )
        return storage.edited("nodes", lambda value: value + b"," + new)

    def _note_ties(self, vmid: int, text: bytes, storages: dict[bytes, Section]) -> None:
        """Say whether a guest can start on its new node, or what may keep it from that."""
        new = self._new
        replicated = self._replicated_disks(vmid, text)
        without_replica = []
        for disk in guest_of(text).disks.values():
            storage = storages.get(disk.storage)
            if storage and references.is_shared(storage) is None:
                plugin = printable(storage.type)
                self._decide(Kind.UNCHECKED.of(vmid, Reason.PLUGIN_KNOWS, new=new, plugin=plugin))
            elif disk not in replicated and not (storage and references.is_shared(storage)):
                without_replica.append(disk.key)
        ties = []
        if devices := guest_of(text).devices:
            ties.append(Kind.EFFECT.of(vmid, Reason.USES_HOST_DEVICE, devices))
        if without_replica:
            ties.append(Kind.EFFECT.of(vmid, Reason.NO_REPLICA, without_replica, new=new))
        for vnet in sorted(guest_of(text).bridges & self._missing_vnets.keys()):
            names = {"vnet": printable(vnet), "zone": printable(self._missing_vnets[vnet])}
            ties.append(Kind.EFFECT.of(vmid, Reason.VNET_MISSING, new=new, **names))
        self._plan.decisions += ties
        if replicated:
            self._decide(Kind.EFFECT.of(vmid, Reason.USES_REPLICA, new=new, old=self._old))
            self._decide(Kind.UNCHECKED.of(vmid, Reason.LAST_REPLICATION, new=new))
        elif not ties:
            self._decide(Kind.EFFECT.of(vmid, Reason.CAN_RUN, new=new))

    def _edit(self, path: bytes, text: bytes) -> None:
        if text != (before := self._files.get(path, b"")):
            self._plan.changes.append(FileChange(path, before, text, shows_lines=True))
            self._files[path] = text

    def _move(self, path: bytes) -> None:
        text = self._files[self._target(path)] = self._files.pop(path)
        self._plan.changes.append(FileChange(self._target(path), text, text, path))
        if (guest := parse_guest_path(path)) and (lock := lock_of(text)):
            self._decide(Kind.EFFECT.of(guest.vmid, Reason.STAYS_LOCKED, [lock]))

    def _move_directories(self) -> None:
        """Remove the directories that end up empty. The new name gets those that were empty."""
        files, directories = self._present
        staying = files.keys() - {each.source or each.path for each in self._plan.changes}
        own = sorted(path for path in directories if is_within(path, self._home))
        self._plan.changes += (
            FileChange(target, None, DIRECTORY)
            for target in map(self._target, own)
            if target not in directories and not any(is_within(x, target) for x in self._files)
        )
        self._plan.changes += (
            FileChange(path, DIRECTORY, None)
            for path in reversed(own)
            if not any(is_within(each, path) for each in staying)
        )

    def _list_references(self, reason: Reason) -> None:
        for path in sorted(self._files):
            kind = kind_of(path)
            places = self._places(path)
            if not places or kind.role is Role.RUNTIME or is_within(path, self._home):
                continue
            if kind.module:
                self._decide(Kind.NOTE.of(path, reason, places, old=self._old))
            else:
                self._decide(
                    Kind.UNCHECKED.of(path, Reason.UNKNOWN_FILE_NAMES_NODE, places, old=self._old)
                )

    def _places(self, path: bytes) -> list[str]:
        text = self._files.get(path, b"")
        return [*map(printable, references.places_naming(path, text, self._names[0]))]

    def _target(self, path: bytes) -> bytes:
        return self._new_home + path.removeprefix(self._home)
