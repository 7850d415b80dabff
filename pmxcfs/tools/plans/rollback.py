"""Plans the restore of a running /etc/pve, or of a selection of it, from a backup.

Each file starts from its newest good version, and only gets the plain settings of the backup. What
describes the present stays: the cluster's members, keys and leases, and each guest's node, disks,
snapshots and identity. No file is removed.

The guests are decided first, because a reference only goes back for the same guest. The result is
then checked. A guest or an entry that would do harm is left out, and the plan is made again.
"""

from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial
from typing import Final

from pmxcfs.pve import references, storages
from pmxcfs.pve.files import HA_RESOURCES, REPLICATION, STORAGES, Syntax, kind_of
from pmxcfs.pve.guest_config import Asset, assets_of, blocks_of, volumes_in
from pmxcfs.pve.sections import Section
from pmxcfs.tools.output import join_words, printable
from pmxcfs.tools.plans import old_result_check as result_check
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason, Subject
from pmxcfs.tools.plans.effects import effects_of
from pmxcfs.tools.plans.evidence import DESTROYING_TASKS, Observed, Past, Writer
from pmxcfs.tools.plans.guest_versions import Identity
from pmxcfs.tools.plans.plan import (
    DIRECTORY,
    Change,
    Files,
    Outcome,
    Plan,
    Snapshot,
    node_of,
    parents_of,
    places_of,
)
from pmxcfs.tools.plans.restored_guests import Guests, members_of
from pmxcfs.tools.plans.rollback_files import File, restore_file
from pmxcfs.tools.plans.rollback_guests import restore_guest, restore_guest_exactly
from pmxcfs.tools.plans.rollback_sections import Surroundings
from pmxcfs.tools.plans.selection import EVERYTHING, Selection, effects_on_ha, surroundings_of
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import COROSYNC_CONF

MAY_BE_THE_DAMAGE: Final = frozenset(
    {
        Reason.CREDENTIALS_STAY,
        Reason.NEWER_ENTRY,
        Reason.NOT_PLAIN,
        Reason.REFERENCE_STAYS,
        Reason.SELECTION_STAYS,
        Reason.VOLUME_MISSING,
        Reason.VOLUME_UNNAMED,
    }
)
"""If nothing else is to do for the files that the operator names, these reasons are failures."""


@dataclass(frozen=True, slots=True)
class Scene:
    """The facts from which a restore is planned."""

    present: Snapshot
    backup: Snapshot
    observed: Observed
    selection: Selection
    guests: Guests


def plan_rollback(
    present: Snapshot, backup: Snapshot, observed: Observed, selection: Selection = EVERYTHING
) -> Plan:
    """Return the writes that restore the backup's settings."""
    restores_ha = selection.covers(HA_RESOURCES)
    guests = Guests(present.files, backup.files, observed, restores_ha=restores_ha)
    scene = Scene(present, backup, observed, selection, guests)
    plan = _plan_without_harm(scene)
    result = present.after(plan.changes).files
    plan.changes += _missing_directories(scene, result)
    plan.decisions[:0] = effects_of(plan.changes)
    plan.decisions = [_as_failure_if_node_is_gone(each, scene) for each in plan.decisions]
    plan.decisions += _guests_that_lack_a_storage(scene, plan, result)
    plan.decisions += _guests_without_any_file(scene, plan, result)
    if restores_ha:
        for name in result_check.orphaned_resources(result):
            entry = Entry(HA_RESOURCES, name)
            plan.decisions.append(Kind.IMPOSSIBLE.of(entry, Reason.ORPHANED_RESOURCE))
    plan.decisions += _things_to_check(scene, plan, result)
    if observed.is_ha_armed:
        plan.decisions += effects_on_ha(plan.changes, present.files, result)
    if not selection.is_everything:
        plan.decisions += surroundings_of(plan.changes, backup.files, result, _same(scene, result))
    failures = {each.as_kind(Kind.EFFECT) for each in plan.failures}
    plan.decisions = [each for each in plan.decisions if each not in failures]
    if selection.named and not plan.changes:
        plan.decisions = [_as_failure_if_suspect(each) for each in plan.decisions]
    return plan


def _plan_without_harm(scene: Scene) -> Plan:
    """Draft plans until the result check has no objection. Each round leaves more out."""
    refusals: list[Decision] = []
    while True:
        left_out = {each.subject for each in refusals}
        plan = _draft(scene, left_out)
        result = scene.present.after(plan.changes).files
        findings = result_check.check_result(scene.present.files, result, _context(scene, result))
        harm = [each for each in findings if _is_refused(each, scene.selection)]
        failures = [each.as_kind(Kind.IMPOSSIBLE) for each in (*refusals, *harm)]
        if not harm:
            return Plan(plan.changes, [*findings, *failures, *plan.decisions])
        if {each.subject for each in harm} <= left_out:  # it cannot be left out on its own
            return Plan([], failures)
        # If a lost guest was renumbered, both VMIDs would return. The newer one is the right one.
        new_harm = [each for each in harm if each.subject not in left_out]
        older = [each for each in new_harm if not _is_newer_guest(scene, each.subject)]
        refusals += older or new_harm


def _is_newer_guest(scene: Scene, subject: Subject) -> bool:
    return isinstance(subject, int) and not scene.guests.backup_path_of(subject)


def _is_refused(finding: Decision, selection: Selection) -> bool:
    is_accepted = selection.is_exact and finding.reason in result_check.ACCEPTABLE
    return finding.kind is Kind.WARNING and not is_accepted


def _draft(scene: Scene, left_out: AbstractSet[Subject]) -> Plan:
    plan = Plan()
    if scene.selection.covers(COROSYNC_CONF) and not scene.observed.is_standalone:
        _add(plan, scene, COROSYNC_CONF, _corosync_conf(scene))
    for vmid in scene.guests.vmids:
        if vmid not in left_out:
            _add(plan, scene, scene.guests.target_of(vmid), _guest(scene, vmid))
    around = _surroundings(scene, scene.present.after(plan.changes).files, left_out)
    present, backup = scene.present.files, scene.backup.files
    for file in _files(scene):
        _add(plan, scene, file.path, restore_file(file, present, backup, scene.selection, around))
    return plan


def _add(plan: Plan, scene: Scene, path: bytes, outcome: Outcome) -> None:
    plan.decisions += outcome.decisions
    current = scene.present.files.get(path)
    if outcome.content is None or outcome.content == current:
        return
    if path in scene.present.directories:
        plan.decisions.append(Kind.IMPOSSIBLE.of(path, Reason.IS_DIRECTORY))
    else:
        plan.changes.append(Change(path, current, outcome.content))


def _corosync_conf(scene: Scene) -> Outcome:
    """It never goes back. If it is lost, it returns as this host's corosync has it."""
    conf = scene.present.files.get(COROSYNC_CONF)
    decisions = []
    if not members_of(scene.present.files):
        if not scene.observed.conf:
            return Outcome(None, [Kind.IMPOSSIBLE.of(COROSYNC_CONF, Reason.CONF_LOST)])
        conf = scene.observed.conf
        decisions.append(Kind.EFFECT.of(COROSYNC_CONF, Reason.CONF_RETURNS))
    if conf != scene.backup.files.get(COROSYNC_CONF):
        kind = Kind.IMPOSSIBLE if COROSYNC_CONF in scene.selection.named else Kind.KEPT
        decisions.append(kind.of(COROSYNC_CONF, Reason.CONF_IN_USE))
    return Outcome(conf, decisions)


def _guest(scene: Scene, vmid: int) -> Outcome:
    selection = scene.selection
    backup_path = scene.guests.backup_path_of(vmid)
    target = scene.guests.target_of(vmid)
    # A directory means the guests that belong there now, wherever the backup has them.
    if not (backup_path and backup_path in selection.scopes) and not selection.covers(target):
        is_lost = target not in scene.present.files and not scene.guests.is_node_known(vmid)
        if is_lost and _selects_a_node_directory(scene):
            return Outcome(None, [Kind.KEPT.of(vmid, Reason.MAY_BE_IN_DIRECTORY)])
        return Outcome(None, [])
    restore = restore_guest_exactly if selection.is_exact else restore_guest
    outcome = restore(scene.guests.describe(vmid), is_named=backup_path in selection.named)
    if not backup_path and target in scene.present.files:
        return outcome._replace(
            decisions=[*outcome.decisions, Kind.NOTE.of(target, Reason.NEWER_FILE)]
        )
    return outcome


def _selects_a_node_directory(scene: Scene) -> bool:
    directories = scene.selection.scopes & scene.backup.directories
    return any(path.startswith(b"nodes/") for path in directories)


def _files(scene: Scene) -> Iterator[File]:
    """Yield the selected files that may have changed, other than guests and corosync.conf."""
    present, backup = scene.present.files, scene.backup.files
    for path in sorted({*present, *backup, *scene.observed.files} - {COROSYNC_CONF}):
        past = scene.observed.files.get(path, Past())
        is_as_in_backup = path in backup and present.get(path) == backup[path]
        is_unchanged = is_as_in_backup and past.last_writer is not Writer.HAND
        if scene.selection.covers(path) and not is_unchanged and not parse_guest_path(path):
            versions = past.up_to(present.get(path))
            yield File(path, versions, backup.get(path), exists=path in present)


def _same(scene: Scene, result: Files) -> set[int]:
    """Return the guests that exist afterwards, and are the same as in the backup."""
    return {x for x in places_of(result) if scene.guests.identity_of(x) is Identity.SAME}


def _surroundings(scene: Scene, result: Files, left_out: AbstractSet[Subject]) -> Surroundings:
    places = places_of(result)
    return Surroundings(
        same_guests=_same(scene, result),
        guests=places.keys(),
        used_storages={x for path in places.values() for x in storages.needed_by(result[path])},
        has_volumes=partial(_has_volumes, scene, result),
        returning_job=partial(_returning_job, scene),
        left_out=left_out,
    )


def _has_volumes(scene: Scene, result: Files, storage: bytes) -> bool | None:
    """Whether a storage has any volume that guests name; None if it has no guests or no answer."""
    answers = {
        scene.guests.inventory.has(node_of(path), volume)
        for path in places_of(result).values()
        for volume in volumes_in(blocks_of(result[path]))
        if volume.partition(":")[0].encode() == storage
    }
    if True in answers:
        return True
    return False if answers == {False} else None


def _returning_job(scene: Scene, job: Section) -> Section:
    """Start no replication that may run the wrong way, and so overwrite the newer copy.

    The place of a guest's file proves nothing, since an earlier restore may have put it there.
    """
    vmid = min(references.guests_named(REPLICATION, job))
    origin = node_of(scene.guests.backup_path_of(vmid))
    node = node_of(scene.guests.target_of(vmid))
    if node != origin:  # the guest has migrated since
        return references.following_guest(job, origin.encode(), node.encode())
    if vmid in scene.observed.running_here or vmid in scene.observed.running:
        return job
    return job if scene.observed.has_whole_history else job.with_value("disable", b"1")


def _context(scene: Scene, result: Files) -> result_check.Context:
    return result_check.Context(
        members=scene.guests.nodes or members_of(result),
        deleted=partial(_is_deleted, scene),
        origin=scene.backup.files,
        is_absent=partial(_is_absent, scene),
    )


def _is_deleted(scene: Scene, vmid: int, asset: Asset) -> bool:
    guest = scene.guests.describe(vmid)
    if asset in guest.newest.trusted or "cloudinit" in asset.name:  # a start creates that anew
        return False
    if asset.snaptime is not None:
        return guest.is_destroyed or bool(guest.newest.trusted)
    exists = scene.guests.inventory.has(guest.node, asset.name)
    return guest.is_destroyed if exists is None else not exists


def _is_absent(scene: Scene, vmid: int, asset: Asset) -> bool:
    """Whether a guest's present file names something that the guest never had."""
    guest = scene.guests.describe(vmid)
    if asset in assets_of(guest.newest.text):
        return False
    if asset.snaptime is not None:  # a truncated snapshot has lost its time
        return any(each.name.startswith(asset.name) for each in assets_of(guest.newest.text))
    is_cut_off = not (guest.current or b"").endswith(b"\n")
    return is_cut_off or scene.guests.inventory.lacks(guest.node, asset.name)


def _as_failure_if_node_is_gone(decision: Decision, scene: Scene) -> Decision:
    """A guest that could start in the backup, but cannot afterwards, is not fully restored."""
    if decision.reason is not Reason.NOT_A_MEMBER:
        return decision
    was_removed = dict(decision.facts)["node"] in members_of(scene.backup.files)
    home = b"nodes/" + scene.observed.node.encode()
    was_renamed = scene.observed.is_standalone and home not in scene.backup.directories
    return decision.as_kind(Kind.IMPOSSIBLE) if was_removed or was_renamed else decision


def _guests_that_lack_a_storage(scene: Scene, plan: Plan, result: Files) -> Iterator[Decision]:
    """Yield the guests that still cannot start, if they or storage.cfg were to be restored."""
    written = {each.path for each in plan.changes}
    in_backup = result_check.unavailable_storages(scene.backup.files)
    knows_storages = STORAGES in scene.backup.files
    places = places_of(result)
    for vmid, names in result_check.unavailable_storages(result).items():
        is_concerned = scene.selection.covers(STORAGES) or places[vmid] in written
        is_concerned = is_concerned or scene.guests.backup_path_of(vmid) in scene.selection.named
        for name in sorted(names - in_backup.get(vmid, set())):
            if is_concerned and knows_storages:
                facts = {"storage": printable(name), "node": node_of(places[vmid])}
                yield Kind.IMPOSSIBLE.of(vmid, Reason.STORAGE_UNAVAILABLE, **facts)


def _guests_without_any_file(scene: Scene, plan: Plan, result: Files) -> Iterator[Decision]:
    """Yield the guests that are newer than the backup, and of which only traces are left."""
    if not (scene.selection.is_everything or _selects_a_node_directory(scene)):
        return
    observed = scene.observed
    traces = {*observed.running, *observed.running_here}
    traces |= {vmid for vmid, tasks in observed.tasks.items() if tasks[-1] not in DESTROYING_TASKS}
    from_backup = (x.subject for x in plan.decisions if x.reason is Reason.FROM_BACKUP_ONLY)
    for node in {node_of(scene.guests.target_of(x)) for x in from_backup if isinstance(x, int)}:
        traces |= scene.guests.inventory.on_node(node).keys()
    for vmid in sorted(traces - places_of(result).keys() - {*scene.guests.vmids}):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.NO_VERSION)


def _missing_directories(scene: Scene, result: Files) -> Iterator[Change]:
    """Create the empty directories. Without them, no guest can migrate to a node."""
    wanted = set(scene.backup.directories)
    for name in members_of(result) - members_of(scene.backup.files):
        wanted |= {f"nodes/{name}/{kind}".encode() for kind in ("qemu-server", "lxc")}
    for path in sorted(wanted - scene.present.directories - parents_of(result) - result.keys()):
        if scene.selection.covers(path):
            yield Change(path, None, DIRECTORY)


def _things_to_check(scene: Scene, plan: Plan, result: Files) -> Iterator[Decision]:
    """Yield the guests and nodes that the restored files may no longer fit."""
    backup = scene.backup.files
    places = places_of(result)
    nodes = scene.guests.nodes | members_of(result)
    policies = [printable(each.path) for each in plan.changes if _has_policy(each.path)]
    written = {each.path: each for each in plan.changes}
    replicated = _lost_replication_jobs(backup, scene.present.files)
    for vmid, path in sorted(places.items()):
        node = node_of(path)
        if policies and path not in backup:
            yield Kind.NOTE.of(vmid, Reason.CHECK_POLICIES, files=join_words(policies))
        if path not in written:
            continue
        if written[path].before is not None and node in nodes - {scene.observed.node}:
            yield Kind.UNCHECKED.of(vmid, Reason.LOCK_IS_REMOTE, node=node)
        if vmid in replicated and not scene.guests.is_node_known(vmid):
            yield Kind.UNCHECKED.of(vmid, Reason.REPLICA_UNKNOWN)
    if policies:
        for name in sorted(members_of(backup) - nodes):
            yield Kind.NOTE.of(name, Reason.NAMES_FORMER_NODE)


def _lost_replication_jobs(backup: Files, present: Files) -> AbstractSet[int]:
    old, now = (references.replication_jobs(x.get(REPLICATION, b"")) for x in (backup, present))
    return old.keys() - now.keys()


def _has_policy(path: bytes) -> bool:
    return bool(kind_of(path).nodes) or kind_of(path).syntax is Syntax.USERS


def _as_failure_if_suspect(decision: Decision) -> Decision:
    return decision.as_kind(Kind.IMPOSSIBLE) if decision.reason in MAY_BE_THE_DAMAGE else decision
