"""Plans the restore of a running /etc/pve, or of a selection of it, from a backup.

It proposes the backup's version for each unit and, for a lost one, its last revision as the
substitute. ``settle`` decides. Nothing is removed.

Source: docs/restore-rules.md, "What a restore changes".
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

from pmxcfs.core.pve import ipam, users
from pmxcfs.core.pve.entries import entries_of, guests_of, has_entries, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, SDN, guest_owning, kind_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.check import Context, Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    FileChange,
    Files,
    Plan,
    Snapshot,
    files_after,
    members_of,
    parents_of,
    places_of,
)
from pmxcfs.tools.restore.proposals.damaged_backup import Aftermath, reject_unusable_keys
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.file_units import OtherFiles
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.next_steps import next_steps
from pmxcfs.tools.restore.proposals.remarks import Report
from pmxcfs.tools.restore.proposals.selection import EVERYTHING, Scene, Selection, Unit
from pmxcfs.tools.settling.settle import Draft, settle
from pmxcfs.tools.settling.vmids import purged_entries, without_earlier_guests


def plan_rollback(
    present: Snapshot,
    backup: Snapshot,
    observed: Observed,
    selection: Selection = EVERYTHING,
    context: Context | None = None,
) -> Plan:
    """Return the writes that restore a backup. ``context`` has Proxmox's answers for the check."""
    scene = _with_lost_secrets(Scene(present, backup, observed, selection, context or Context()))
    guests = Guests(scene)
    files = OtherFiles(scene, guests)
    plan = _settled(scene, guests, files)
    aftermath = Aftermath(scene, guests, plan)
    plan.decisions += aftermath.failures

    def plan_with(result: Snapshot, further: Selection) -> Plan:
        context = scene.context.after(present.files, result.files)
        later = _with_lost_secrets(Scene(result, backup, observed, further, context))
        later_guests = Guests(later)
        return _settled(later, later_guests, OtherFiles(later, later_guests))

    plan.next_steps = next_steps(scene, guests, files, plan, plan_with, aftermath.repairs)
    return plan


def _with_lost_secrets(scene: Scene) -> Scene:
    """The logins in the last revision of user.cfg only return with the files of their secrets."""
    selection, recorded = scene.selection, scene.observed.files
    is_selected = selection.covers(USERS) or any(x.path == USERS for x in selection.entries)
    if not (is_selected and scene.is_lost(USERS) and USERS in recorded):
        return scene
    lost = {x for x in LOGIN_SECRETS if x in recorded and x not in scene.present.files}
    return replace(scene, selection=replace(selection, scopes=selection.scopes | lost))


def _settled(scene: Scene, guests: Guests, files: OtherFiles) -> Plan:
    present = scene.present
    context = replace(
        scene.context,
        members=scene.nodes,
        origin=scene.backup.files,
        replaced={vmid for vmid in scene.backup_places if guests.is_replaced(vmid)},
        unnamed={vmid for vmid in guests.selected if not guests.is_named(vmid)},
        cut_off=cache(guests.cut_off),
    )
    units = [*guests.units(context.inventory), *files.units()]
    for unit in units:
        if unit.path in present.directories:
            unit.wanted = unit.substitute = None
            unit.objections = [Kind.IMPOSSIBLE.of(unit.path, Reason.IS_DIRECTORY)]
    reject_unusable_keys(scene, units)

    def draft() -> Draft:
        contents = _contents(scene, guests, files, units).items()
        changes = [FileChange(path, present.files.get(path), text) for path, text in contents]
        return Draft(changes, replace(context, last=_last_revisions(scene, guests, files, units)))

    settled = settle(present.files, units, draft, partial(_is_accepted, scene, guests))
    written = {change.path: change.texts[1] for change in settled.changes}
    plan = _corosync_conf(scene)
    plan.changes += settled.changes
    plan.changes += _missing_directories(scene, files_after(present.files, plan.changes))
    decisions = Report(scene, guests, files, context, written).decisions(units, settled.decisions)
    locked_out = {
        printable(each.subject.name)
        for each in decisions
        if isinstance(each.subject, EntryName) and each.reason is Reason.SECRET_MISSING
    }
    effects = (x for x in effects_of(plan.changes) if x.subject not in locked_out)
    plan.decisions = [*effects, *plan.decisions, *decisions]
    plan.withheld = {
        unit.subject: FileChange(unit.path, _present_text(unit, scene), unit.asked)
        for unit in units
        if unit.version is None and unit.asked is not None
    }
    return plan


def _present_text(unit: Unit, scene: Scene) -> bytes | None:
    text = scene.present.files.get(unit.path)
    if isinstance(unit.subject, EntryName):
        return entries_of(unit.path, text or b"").get(unit.subject.name)
    return text


def _contents(
    scene: Scene, guests: Guests, files: OtherFiles, units: Sequence[Unit]
) -> dict[bytes, bytes]:
    """Return the files that change if each unit gets its version, the guests first."""
    contents = {x.path: x.version for x in units if isinstance(x.subject, int) and x.version}
    existing = scene.places.keys() | places_of(contents).keys()
    entries: defaultdict[bytes, dict[bytes, bytes | None]] = defaultdict(dict)
    others = {}
    purged = {*_purged(scene, files, existing)}
    for unit in units:
        if isinstance(unit.subject, int):
            continue
        if unit.substitute and (
            unit.subject in purged or _is_for_earlier_guest(unit, scene, existing, guests, files)
        ):
            unit.substitute = None
        if unit.wanted is None and unit.substitute:
            unit.reject(*files.objections_to_revision(unit))
        if not isinstance(unit.subject, EntryName):
            if unit.version is not None:
                others[unit.path] = unit.version
        elif scene.is_lost(unit.path):  # it starts from its last revision
            if unit.wanted or not unit.substitute:
                entries[unit.path][unit.subject.name] = unit.wanted
        elif unit.version:
            entries[unit.path][unit.subject.name] = unit.version
    whole = {unit.subject for unit in units}
    edited = {*filter(has_entries, files.paths), *entries} - whole - scene.present.directories
    # A password, a token's secret or a second factor only returns with its login.
    for path in sorted(edited, key=lambda path: path in LOGIN_SECRETS):
        changes = entries[path]
        if path in LOGIN_SECRETS:
            logins = {b"root@pam", *users.records_in(others.get(USERS) or files.newest(USERS))}
            changes = {name: text for name, text in changes.items() if name in logins}
            if scene.is_lost(path):
                changes |= dict.fromkeys(entries_of(path, files.newest(path)).keys() - logins)
        content = files.content_with(path, changes)
        if content.strip() or content == scene.backup.files.get(path):
            others[path] = content
    others |= _records_of_subnets(scene, others)
    contents |= sorted(others.items())
    return {path: text for path, text in contents.items() if text != scene.present.files.get(path)}


def _records_of_subnets(scene: Scene, written: Files) -> Files:
    """Return IPAM's state with the records of the subnets that return, if any lacks its own."""
    if not any(kind_of(path).group == SDN for path in written):
        return {}
    result = {**scene.present.files, **written}
    returning = ipam.subnets_in(result) - ipam.subnets_in(scene.present.files)
    if not (subnets := returning & ipam.unrecorded_subnets(result)):
        return {}
    path = ipam.state_path(result)
    state = ipam.with_records(result.get(path, b""), sorted(subnets))
    in_backup = scene.backup.files.get(path, b"")
    return {path: in_backup if ipam.is_same_state(state, in_backup) else state}


def _purged(scene: Scene, files: OtherFiles, existing: set[int]) -> Iterator[bytes | EntryName]:
    """Yield the lost units that may have been removed together with their guests."""
    removals = dict.fromkeys(scene.backup_places.keys() - existing, 0)
    removals |= {x: past.changed for x, past in scene.observed.guests.items() if x not in existing}
    for path in files.paths:
        if guest_owning(path) in removals:
            yield path
        elif has_entries(path) and files.is_emptied(path):
            names = purged_entries(path, files.newest(path), files.past(path).changed, removals)
            yield from (EntryName(path, name) for name in names)


def _is_for_earlier_guest(
    unit: Unit, scene: Scene, existing: set[int], guests: Guests, files: OtherFiles
) -> bool:
    """Whether a revision names a VMID that was used again since, or a deleted entry no guest."""
    lost_at, revision = files.past_of(unit).changed, unit.substitute or b""
    if isinstance(unit.subject, EntryName) and not scene.is_lost(unit.path):
        # Proxmox VE has not kept a deleted entry up to date.
        named = guests_of(unit.path, unit.subject.name, revision)
        return any(x not in existing or guests.past(x).created > lost_at for x in named)
    rest = without_earlier_guests(unit.path, revision, lost_at, lambda x: guests.past(x).created)
    return not rest.strip()


def _last_revisions(
    scene: Scene, guests: Guests, files: OtherFiles, units: Sequence[Unit]
) -> Files:
    """Return the last revision of each lost unit to write, without what earlier guests had."""
    last = {}
    edits: defaultdict[bytes, dict[bytes, bytes | None]] = defaultdict(dict)
    for unit in (each for each in units if each.version):
        is_lost = scene.is_lost(unit.path)
        if isinstance(unit.subject, EntryName):
            if is_lost or unit.substitute:
                last[unit.path] = files.newest(unit.path)
            if is_lost != bool(unit.substitute):
                edits[unit.path][unit.subject.name] = unit.substitute
        elif is_lost and isinstance(unit.subject, int):
            last[unit.path] = guests.last_revision(unit.subject) or b""
        elif is_lost:
            last[unit.path] = unit.substitute or b""
    last |= {path: with_entries(path, last[path], edits[path]) for path in edits if last[path]}
    return {path: text for path, text in last.items() if text.strip()}


def _is_accepted(scene: Scene, guests: Guests, harm: Decision) -> bool:
    """Not even ``--exact`` replaces a later guest."""
    selection = scene.selection
    if harm.reason is Finding.IDENTITY_CHANGES and isinstance(harm.subject, int):
        return selection.is_exact and not guests.has_later_identity(harm.subject)
    return selection.is_exact


def _corosync_conf(scene: Scene) -> Plan:
    """It never goes back. If it is lost, it returns as this host's corosync has it."""
    plan = Plan()
    if scene.observed.is_standalone or not scene.selection.covers(COROSYNC_CONF):
        return plan
    conf = scene.present.files.get(COROSYNC_CONF)
    if not members_of(scene.present.files):
        if not scene.observed.conf:
            return Plan([], [Kind.IMPOSSIBLE.of(COROSYNC_CONF, Reason.CONF_LOST)])
        plan.changes.append(FileChange(COROSYNC_CONF, conf, scene.observed.conf))
        plan.decisions.append(Kind.EFFECT.of(COROSYNC_CONF, Reason.CONF_RETURNS))
        conf = scene.observed.conf
    if conf != scene.backup.files.get(COROSYNC_CONF):
        kind = Kind.IMPOSSIBLE if COROSYNC_CONF in scene.selection.named else Kind.KEPT
        plan.decisions.append(kind.of(COROSYNC_CONF, Reason.CONF_IN_USE))
    return plan


def _missing_directories(scene: Scene, result: Files) -> Iterator[FileChange]:
    """Create the empty directories. Without them, no guest can migrate to a node."""
    wanted = set(scene.backup.directories)
    for name in members_of(result) - members_of(scene.backup.files):
        wanted |= {f"nodes/{name}/{kind}".encode() for kind in ("qemu-server", "lxc")}
    if missing := wanted - scene.present.directories:
        for path in sorted(missing - parents_of(result) - result.keys()):
            if scene.selection.covers(path):
                yield FileChange(path, None, DIRECTORY)
