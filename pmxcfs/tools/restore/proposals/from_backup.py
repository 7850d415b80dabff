"""Plans the restore of a running /etc/pve, or of a selection of it, from a backup.

A unit is a guest, an entry or a whole file. It gets the backup's version if nothing objects to
that. Otherwise a lost unit gets its last revision, and any other unit stays as it is. Nothing is
removed. Source: docs/restore-rules.md, "What a restore changes".
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace

from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, guests_of, has_entries, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, STORAGES, guest_owning
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.check import ACCEPTABLE, Context, Finding, check_result
from pmxcfs.tools.check.inventory import is_on_undefined_storage
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    FileChange,
    Files,
    Plan,
    Snapshot,
    members_of,
    parents_of,
    places_of,
)
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.file_units import OtherFiles
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.next_steps import next_steps
from pmxcfs.tools.restore.proposals.remarks import Report
from pmxcfs.tools.restore.proposals.selection import EVERYTHING, Scene, Selection, Unit


def plan_rollback(
    present: Snapshot,
    backup: Snapshot,
    observed: Observed,
    selection: Selection = EVERYTHING,
    context: Context | None = None,
) -> Plan:
    """Return the writes that restore a backup. ``context`` has Proxmox's answers for the check."""
    scene = Scene(present, backup, observed, selection)
    guests = Guests(scene)
    files = OtherFiles(scene, guests)
    replaced = {vmid for vmid in scene.backup_places if guests.is_replaced(vmid)}
    unnamed = {vmid for vmid in guests.selected if not guests.is_named(vmid)}
    context = replace(context or Context(), members=scene.nodes, origin=backup.files)
    context = replace(context, replaced=replaced, unnamed=unnamed)
    units = [*guests.units(context.inventory), *files.units()]
    for unit in units:
        if unit.path in present.directories:
            unit.wanted = unit.last = None
            unit.objections = [Kind.IMPOSSIBLE.of(unit.path, Reason.IS_DIRECTORY)]

    while True:
        written = _contents(scene, guests, files, units)
        result = {**present.files, **written}
        last = _last_revisions(scene, files, units)
        findings = check_result(present.files, result, replace(context, last=last))
        objections = [each for each in findings if _is_objection(each, scene, guests)]
        if not objections:
            break
        _step_back(units, objections)

    plan = _corosync_conf(scene)
    plan.changes += (
        FileChange(path, present.files.get(path), text) for path, text in written.items()
    )
    plan.changes += _missing_directories(scene, present.after(plan.changes).files)
    report = Report(scene, guests, files, context, written)
    decisions = report.decisions(units, findings)
    locked_out = {
        printable(each.subject.name)
        for each in decisions
        if isinstance(each.subject, EntryName) and each.reason is Reason.SECRET_MISSING
    }
    effects = (x for x in effects_of(plan.changes) if x.subject not in locked_out)
    plan.decisions = [*effects, *plan.decisions, *decisions]
    plan.next_steps = next_steps(scene, guests, files, context, plan)
    return plan


def _contents(
    scene: Scene, guests: Guests, files: OtherFiles, units: Sequence[Unit]
) -> dict[bytes, bytes]:
    """Return the files that change if each unit gets its version, the guests first."""
    contents = {x.path: x.version for x in units if isinstance(x.subject, int) and x.version}
    existing = scene.places.keys() | places_of(contents).keys()
    entries: defaultdict[bytes, dict[bytes, bytes | None]] = defaultdict(dict)
    others = {}
    for unit in units:
        if isinstance(unit.subject, int):
            continue
        if unit.last and _is_for_earlier_guest(unit, scene, existing, guests, files):
            unit.last = None
        if unit.wanted is None and unit.last:
            unit.reject(*files.objections_to_revision(unit))
        if isinstance(unit.subject, bytes):
            if unit.version is not None:
                others[unit.path] = unit.version
        elif unit.wanted or (scene.is_lost(unit.path) and not unit.last):
            entries[unit.path][unit.subject.name] = unit.wanted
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
    contents |= sorted(others.items())
    return {path: text for path, text in contents.items() if text != scene.present.files.get(path)}


def _is_for_earlier_guest(
    unit: Unit, scene: Scene, existing: set[int], guests: Guests, files: OtherFiles
) -> bool:
    """Whether a revision was removed together with its guest, or its VMID was used again since."""
    if isinstance(unit.subject, EntryName):
        named = guests_of(unit.path, unit.subject.name, unit.last or b"")
        is_purged = unit.path in scene.present.files and files.may_be_purged(unit.path)
    else:
        named = {*filter(None, [guest_owning(unit.path)])}
        is_purged = True
    lost_at = files.past(unit.path).changed
    is_reused = any(guests.past(vmid).created > lost_at for vmid in named)
    had_guest = any(vmid in scene.backup_places or vmid in scene.observed.guests for vmid in named)
    return is_reused or (is_purged and had_guest and named.isdisjoint(existing))


def _last_revisions(scene: Scene, files: OtherFiles, units: Sequence[Unit]) -> Files:
    """Return the last revision of each lost file to write, without what earlier guests had."""
    last = {}
    outdated: defaultdict[bytes, dict[bytes, None]] = defaultdict(dict)
    for unit in units:
        if not (scene.is_lost(unit.path) and unit.version):
            continue
        if not isinstance(unit.subject, EntryName):
            last[unit.path] = unit.last or b""
            continue
        last[unit.path] = files.newest(unit.path)
        if not unit.last:
            outdated[unit.path][unit.subject.name] = None
    last |= {
        path: with_entries(path, last[path], outdated[path]) for path in outdated if last[path]
    }
    return {path: text for path, text in last.items() if text.strip()}


def _is_objection(finding: Decision, scene: Scene, guests: Guests) -> bool:
    """Not even ``--exact`` replaces a later guest. ``--only`` can correct a mistyped storage."""
    selection = scene.selection
    if finding.reason is Finding.IDENTITY_CHANGES and isinstance(finding.subject, int):
        return not selection.is_exact or guests.has_later_identity(finding.subject)
    if finding.reason is Finding.ASSET_LOST and selection.keys and not selection.is_exact:
        storages = entries_of(STORAGES, scene.present.files.get(STORAGES, b""))
        return not (storages and all(is_on_undefined_storage(x, storages) for x in finding.details))
    is_accepted = selection.is_exact and finding.reason in ACCEPTABLE
    return finding.kind is Kind.WARNING and not is_accepted


def _step_back(units: Sequence[Unit], objections: Sequence[Decision]) -> None:
    """Give each unit to which the check objects its next version, the backup's versions first.

    If a guest was renumbered and then lost, only the newer VMID returns.
    """
    by_subject: defaultdict[object, list[Unit]] = defaultdict(list)
    for unit in units:
        if unit.version is not None:
            for key in {unit.subject, unit.path}:
                by_subject[key].append(unit)
    concerned: dict[object, tuple[Unit, list[Decision]]] = {}
    for each in objections:
        path = each.subject.path if isinstance(each.subject, EntryName) else each.subject
        for unit in by_subject[each.subject] or by_subject[path]:
            concerned.setdefault(unit.subject, (unit, []))[1].append(each.as_kind(Kind.IMPOSSIBLE))
    if not concerned:
        raise CommandError("the restore would do harm that it cannot leave out: name fewer files")
    from_backup = [each for each in concerned.values() if each[0].wanted is not None]
    for unit, reasons in from_backup or concerned.values():
        unit.reject(*reasons)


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
