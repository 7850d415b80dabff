"""Gathers what is known about each guest that a restore may concern. It decides nothing."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from pmxcfs.conf.parser import settings_of
from pmxcfs.pve import references
from pmxcfs.pve.files import HA_RESOURCES, HA_STATUS, REPLICATION
from pmxcfs.pve.guest_config import assets_of, blocks_of, volumes_in
from pmxcfs.pve.guests import has_identity, identities_of, mac_addresses_of, without_backup_lock
from pmxcfs.tools.plans.evidence import DESTROYING_TASKS, Observed, Past, Version, Writer
from pmxcfs.tools.plans.guest_versions import Identity, Newest, Place, identity_of, newest_version
from pmxcfs.tools.plans.old_inventory import Inventory
from pmxcfs.tools.plans.plan import Files, node_of, on_node, places_of
from pmxcfs.tree.paths import COROSYNC_CONF


@dataclass(frozen=True, slots=True)
class Guest:
    """What is known about a VMID. What is unknown is empty.

    Attributes:
        in_backup: its configuration there, without the lock of a backup job, which has long ended.
        current: its configuration now; None if it has no file.
        target: the path at which its file is, or to which it would return.
        is_node_known: false if only the backup shows on which node it is.
        tasks: the types of its tasks since the backup.
        has_all_tasks: whether the task log is complete.
        is_under_ha: whether an armed HA would act on it as soon as it has a file.
    """

    vmid: int
    backup_path: bytes
    in_backup: bytes
    current: bytes | None
    newest: Newest
    identity: Identity
    target: bytes
    place: Place
    is_node_known: bool
    is_running: bool
    is_destroyed: bool
    tasks: Sequence[str]
    has_all_tasks: bool
    is_under_ha: bool

    @property
    def node(self) -> str:
        """The node of ``target``."""
        return self.place.node


class Guests:
    """Describes guests on request, since a description may need a listing of their storages."""

    def __init__(
        self, present: Files, backup: Files, observed: Observed, *, restores_ha: bool
    ) -> None:
        self.inventory = Inventory(present, observed)
        self.nodes = {observed.node} if observed.is_standalone else members_of(present)
        self._present = present
        self._backup = backup
        self._observed = observed
        self._places = places_of(present)
        self._backup_places = places_of(backup)
        self._contents = Counter(present[path] for path in self._places.values())
        self._jobs = references.replication_jobs(present.get(REPLICATION, b""))
        self._ha_services = references.ha_services(present.get(HA_STATUS, b""))
        self._managed = references.managed_guests(present.get(HA_RESOURCES, b""))
        if restores_ha:
            self._managed |= references.managed_guests(backup.get(HA_RESOURCES, b""))
        self._described: dict[int, Guest] = {}

    @property
    def vmids(self) -> list[int]:
        """The guests that have a file now, in the backup or in the history."""
        pasts = self._observed.guests.items()
        recorded = (vmid for vmid, past in pasts if past.versions and not past.was_renumbered)
        return sorted(filter(self.target_of, {*self._places, *self._backup_places, *recorded}))

    def backup_path_of(self, vmid: int) -> bytes:
        """Return a guest's path in the backup; nothing if the backup lacks it."""
        return self._backup_places.get(vmid, b"")

    def target_of(self, vmid: int) -> bytes:
        """Return the path at which a guest's file is, or to which it would return."""
        path = self._places.get(vmid) or self._past(vmid).path or self.backup_path_of(vmid)
        node = self._node_of(vmid)
        return on_node(path, node) if path and node else path

    def is_node_known(self, vmid: int) -> bool:
        """Whether anything but the backup shows on which node a guest is."""
        return bool(self._node_of(vmid))

    def identity_of(self, vmid: int) -> Identity:
        """Compare the guest that has a VMID now, or had it last, with the backup's."""
        backup_path = self.backup_path_of(vmid)
        if not backup_path or on_node(backup_path, "") != on_node(self.target_of(vmid), ""):
            return Identity.OTHER  # it is new, or of the other type
        in_backup = self._backup[backup_path]
        texts = [each.text[: each.text.rfind(b"\n") + 1] for each in self._versions(vmid)]
        was_replaced = self._past(vmid).was_replaced or self._was_replaced_by_task(vmid)
        if texts[-1] == in_backup and not was_replaced:
            return Identity.SAME
        # A damaged file may lack its identity, which an earlier version of that guest then shows.
        with_uuid = [text for text in texts if all(identities_of(in_backup, text))]
        with_any_mark = [text for text in texts if has_identity(text) or mac_addresses_of(text)]
        return identity_of(
            in_backup,
            (with_uuid or with_any_mark or texts)[-1],
            was_replaced=was_replaced,
            knows_removals=self._observed.has_whole_history or self._observed.has_all_tasks,
        )

    def describe(self, vmid: int) -> Guest:
        """Return all that is known about a guest."""
        if vmid not in self._described:
            self._described[vmid] = self._guest(vmid)
        return self._described[vmid]

    def _guest(self, vmid: int) -> Guest:
        backup_path = self.backup_path_of(vmid)
        in_backup = self._backup.get(backup_path, b"")
        current = self._present[self._places[vmid]] if vmid in self._places else None
        target = self.target_of(vmid)
        place = Place(vmid, node_of(target), self.inventory)
        identity = self.identity_of(vmid)
        tasks = self._observed.tasks.get(vmid, ())
        if self._past(vmid).versions:
            is_destroyed = self._past(vmid).is_destroyed
        else:  # a clone's task is logged under its source, so this can miss a later guest
            is_destroyed = bool(DESTROYING_TASKS & {*tasks[-1:]})
        own_backup = without_backup_lock(in_backup) if identity is Identity.SAME else b""
        if current == in_backup and self._past(vmid).last_writer is not Writer.HAND:
            newest = Newest(in_backup, is_certain=True, trusted=frozenset(assets_of(in_backup)))
        elif current is None and is_destroyed:
            newest = Newest(own_backup, is_certain=False)
        else:
            newest = newest_version(self._versions(vmid), own_backup, place)
        return Guest(
            vmid=vmid,
            backup_path=backup_path,
            in_backup=without_backup_lock(in_backup),
            current=current,
            newest=newest,
            identity=identity,
            target=target,
            place=place,
            is_node_known=self.is_node_known(vmid),
            is_running=vmid in self._observed.running or vmid in self._observed.running_here,
            is_destroyed=current is None and is_destroyed,
            tasks=tasks,
            has_all_tasks=self._observed.has_all_tasks,
            is_under_ha=self._observed.is_ha_armed and vmid in self._managed,
        )

    def _past(self, vmid: int) -> Past:
        return self._observed.guests.get(vmid, Past())

    def _versions(self, vmid: int) -> list[Version]:
        versions = self._past(vmid).up_to(self._present.get(self._places.get(vmid, b"")))
        if self._is_copy(vmid):
            versions[-1] = Version(b"")
        return versions

    def _is_copy(self, vmid: int) -> bool:
        """Whether a guest's file is that of another guest, as after a mistaken ``cp``."""
        current = self._present.get(self._places.get(vmid, b""), b"")
        if self._contents[current] < 2 or self._past(vmid).last_writer is Writer.PROXMOX:
            return False
        volumes = volumes_in(blocks_of(current))
        earlier = volumes_in(blocks_of(self._backup.get(self.backup_path_of(vmid), b"")))
        is_owner = any(each in earlier or f"-{vmid}-" in each for each in volumes)
        has_older_version = vmid in self._backup_places or len(self._past(vmid).versions) > 1
        return bool(volumes) and not is_owner and has_older_version

    def _was_replaced_by_task(self, vmid: int) -> bool:
        """Whether a guest was destroyed before its VMID's present file, or a later task, came."""
        tasks = self._observed.tasks.get(vmid, ())
        earlier = tasks if vmid in self._places else tasks[:-1]
        return bool({*earlier} & DESTROYING_TASKS) or bool({*tasks} & {"qmcreate", "vzcreate"})

    def _node_of(self, vmid: int) -> str:
        """Return a guest's node by the best evidence; nothing if there is none."""
        if vmid in self._places:
            return node_of(self._places[vmid])
        if vmid in self._observed.running_here:
            return self._observed.node
        if last_path := self._past(vmid).path:
            return node_of(last_path)
        if vmid in self._ha_services:
            node, _state = self._ha_services[vmid]
            return node
        if vmid not in self._backup_places:
            return ""
        origin = node_of(self._backup_places[vmid])
        if self.nodes == {origin}:
            return origin
        # A job that still has the backup's source proves nothing: it may have been restored.
        sources = references.nodes_in(self._jobs.get(vmid, []), "source") - {origin}
        if len(sources) == 1 and vmid not in self._observed.running:
            return sources.pop()
        return ""


def members_of(files: Files) -> set[str]:
    """Return the nodes in a tree's corosync.conf."""
    return {host.name for host in settings_of(files.get(COROSYNC_CONF, b"")).hosts}
