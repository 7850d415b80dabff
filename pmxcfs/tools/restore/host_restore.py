"""The restore of a host, and the revert. Each gathers facts, runs its guards, and gets a plan."""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from pmxcfs.core.corosync_conf.parser import settings_of, version_of
from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import RESTORE_NAME
from pmxcfs.core.options import BACKUP_TIMER, MOUNTPOINT, RUN_DIR, host_name
from pmxcfs.core.terminal.output import join_words
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.run import Job
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.planner.plan import (
    FileChange,
    Files,
    Plan,
    is_restorable,
)
from pmxcfs.tools.restore import guards, observing, restore_points
from pmxcfs.tools.restore.procedure import (
    WhileRunning,
    WhileStopped,
    Wording,
    carry_out,
    keep_restore_point,
    question,
)
from pmxcfs.tools.restore.proposals import whole_host
from pmxcfs.tools.restore.proposals.installations import (
    Source,
    ThisHost,
    conf_of,
    lists_several_nodes,
)
from pmxcfs.tools.restore.proposals.revert import plan_revert
from pmxcfs.tools.restore.result_check import add_remaining_damage
from pmxcfs.tools.system import host
from pmxcfs.tools.system.check_facts import CheckFacts
from pmxcfs.tools.system.client import status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import is_proxmox_host
from pmxcfs.tools.wording.text import advice_after_restore, next_commands


def revert(place: Path, dialogue: Dialogue) -> None:
    """Return to a restore point."""
    changes = restore_points.changes_in(place)
    if changes is None:
        _revert_host(place, dialogue)
    else:
        _revert_changes(changes, observing.files_in_restore_point(place), dialogue)


def _revert_changes(changes: list[FileChange], origin: Files, dialogue: Dialogue) -> None:
    """Revert a command that has written through the mount."""
    mount = Mount(MOUNTPOINT)
    ask = CheckFacts(each["name"] for each in status_of(RUN_DIR)["members"])

    def make_plan() -> Plan:
        status = status_of(RUN_DIR)
        guards.require_writable(status)
        nodes = {status["node"], *(each["name"] for each in status["members"])}
        plan = plan_revert(mount.snapshot(), changes, nodes, origin, ask)
        plan.decisions += guards.check_idle(status, plan, mount.text)
        return plan

    method = WhileRunning(Job(RESTORE_NAME, make_plan, make_plan), mount, keep_restore_point)
    plan = make_plan()
    if plan.changes:
        here = observing.host_by_mount(status_of(RUN_DIR)["node"], mount)
        result = replace(here, snapshot=here.snapshot.after(plan.changes))
        add_remaining_damage(plan, result, [each.path for each in plan.changes], ask)
    commands = next_commands(plan.next_steps, "")
    done = "the change is reverted"
    wording = Wording("revert", question(), done, next_commands=commands, source="restore point")
    carry_out(plan, method, wording, dialogue)


def restore_alone(
    source: Source,
    dialogue: Dialogue,
    *,
    node: str | None,
    address: str | None,
    reinstalled: Sequence[str],
    is_last_node: bool,
) -> None:
    """Replace the database of a single host, or of a cluster's last node."""
    here = observing.host_by_database()
    if not any(map(is_restorable, source.snapshot.files)) and any(
        map(is_restorable, here.snapshot.files)
    ):
        raise CommandError(
            "the backup contains no files, and would empty /etc/pve: use another one"
        )
    guards.require_whole_copy(source)
    if not is_last_node:
        guards.refuse_cluster(here, source)
    origin = whole_host.origin_of(source, here.name, node)
    unchecked = guards.check_alone(here, source, origin, reinstalled)
    guards.refuse_unasked(unchecked, dialogue)
    ask = _facts_for(source)
    later = observing.rolled_forward(here, source, ask)
    source = later.source
    links = {}
    if source.conf:
        links = observing.own_links(whole_host.listed_node(source.conf, origin), address)
    plan = whole_host.plan_restore(here, source, origin, links, os.urandom(host.KEY_BYTES), ask)
    plan.decisions[:0] = [*unchecked, *later.plan.decisions]
    plan.next_steps = later.plan.next_steps
    _check_result(plan, here, source, ask, later.until_ms)

    def check_again() -> None:
        guards.check_alone(here, source, origin, reinstalled)
        guards.refuse_changed_files(here.snapshot, observing.host_by_database().snapshot)

    conditions = guards.conditions_for(unchecked)
    if reinstalled:
        conditions.append(f"/etc/pve must have no guests on {join_words(reinstalled)}.")
    if is_last_node:
        conditions.append("All other nodes must stay off.")
    advice = advice_after_restore(plan, source.argument, is_named=False)
    _replace_host(plan, dialogue, check_again, conditions, advice, later.record)


def rejoin(source: Source, dialogue: Dialogue) -> None:
    """Give a replaced host its place in the running cluster."""
    here = observing.host_by_database()
    cluster = settings_of(source.conf)
    own = guards.require_place_in(cluster, here.name)
    conf = conf_of(here.snapshot)
    has_clusters_files = version_of(conf) and lists_several_nodes(conf)
    if not has_clusters_files:
        guards.require_awaited(cluster, own)
        plan = whole_host.plan_rejoin(here, source, _facts_for(source))
    elif observing.is_rejoining():
        plan = whole_host.plan_end_of_rejoin()
    else:
        raise CommandError(
            "this host has a cluster's files already, and needs no restore: see pmxcfs-ctl explain"
        )
    _replace_host(plan, dialogue)


def _revert_host(place: Path, dialogue: Dialogue) -> None:
    """Revert a command that has replaced the database."""
    guards.refuse_active_ha(host.status())
    kept, conf = observing.read_restore_point(place)
    here = observing.host_by_database()
    unchecked = guards.check_revert(here, kept)
    guards.refuse_unasked(unchecked, dialogue)
    ask = _facts_for(kept)
    plan = whole_host.plan_host_revert(here, kept, conf, ask)
    plan.decisions[:0] = unchecked
    _check_result(plan, here, kept, ask, (kept.tree.root.mtime + 1) * 1000)
    check_again = partial(guards.check_revert, here, kept)
    _replace_host(plan, dialogue, check_again, guards.conditions_for(unchecked))


def _check_result(
    plan: Plan, here: ThisHost, source: Source, ask: CheckFacts, until_ms: int
) -> None:
    """Add the damage in the tree that the host gets."""
    assert plan.replacement is not None
    tree = source.snapshot.after(plan.changes)
    key = plan.replacement.key or here.key
    result = replace(here, snapshot=tree, is_sound=True, conf=plan.replacement.conf, key=key)
    add_remaining_damage(plan, result, [*filter(is_restorable, tree.files)], ask, until_ms)


def _facts_for(source: Source) -> CheckFacts:
    """Proxmox's modules also answer while the daemon and Proxmox's services are down."""
    return CheckFacts((each.name for each in settings_of(source.conf).hosts), source.volumes)


def _replace_host(
    plan: Plan,
    dialogue: Dialogue,
    check_again: Callable[[], object] = lambda: None,
    conditions: Sequence[str] = (),
    advice: str = "",
    before_swap: Callable[[], None] = lambda: None,
) -> None:
    guards.check_host(plan)
    if is_proxmox_host():
        plan.decisions.append(Kind.NOTE.of(None, Reason.RENEW_CERTIFICATES))
    if not BACKUP_TIMER.exists():
        plan.decisions.append(Kind.NOTE.of(None, Reason.TIMER_OFF))
    only_reloads = plan.replacement and plan.replacement.has_joined
    if not only_reloads:
        plan.decisions.append(Kind.EFFECT.of(None, Reason.SERVICES_RESTART))
    keeps_restore_point = not only_reloads and restore_points.is_needed(RUN_DIR)
    if keeps_restore_point and not observing.has_usable_database():
        keeps_restore_point = False
        plan.decisions.append(Kind.NOTE.of(None, Reason.NO_RESTORE_POINT))
    last_check = partial(guards.check_host, plan)
    method = WhileStopped(check_again, last_check, keeps_restore_point, before_swap)
    asked = " ".join([*conditions, f"Restore {host_name()}?"])
    source = "restore point" if plan.replacement and plan.replacement.is_revert else "backup"
    commands = next_commands(plan.next_steps, "")
    wording = Wording("restore", asked, f"{host_name()} is restored", advice, commands, source)
    carry_out(plan, method, wording, dialogue)
