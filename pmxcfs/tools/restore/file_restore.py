"""``restore`` with WHAT or ``--rollback``: gathers the facts, and hands the plan over."""

import os
from collections import ChainMap
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.history.author_lookup import RESTORE_NAME
from pmxcfs.core.options import MOUNTPOINT, RUN_DIR, host_name
from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.terminal.output import join_words, path_argument
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Context
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.run import Job
from pmxcfs.tools.planner.plan import Files, NextStep, Plan, Snapshot, members_of, places_of
from pmxcfs.tools.restore import guards, observing, saved_file
from pmxcfs.tools.restore.arguments import selection_of
from pmxcfs.tools.restore.procedure import (
    WhileRunning,
    Wording,
    carry_out,
    keep_restore_point,
    question,
)
from pmxcfs.tools.restore.proposals.evidence import LastChange, Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost, check_same_cluster
from pmxcfs.tools.system.check_facts import CheckFacts
from pmxcfs.tools.system.client import status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.wording.text import advice_after_restore, argument_of, next_commands


def roll_back_to_file(
    place: Path,
    content: bytes,
    names: Sequence[str],
    dialogue: Dialogue,
    *,
    is_exact: bool,
    keys: Sequence[str],
) -> None:
    """Restore one file from a saved copy, whose age is unknown."""
    path, snapshot = saved_file.as_backup(place, content, names, Mount(MOUNTPOINT).snapshot())
    source = Source(Tree.new(), snapshot, b"", {}, [], path_argument(place), is_single_file=True)
    names = names or [os.fsdecode(path)]
    roll_back(source, names, dialogue, is_exact=is_exact, keys=keys)


def roll_back(
    source: Source,
    names: Sequence[str],
    dialogue: Dialogue,
    *,
    is_exact: bool = False,
    keys: Sequence[str] = (),
) -> None:
    """Write a backup's files to the running host or cluster: those that are named, or else all."""
    mount = Mount(MOUNTPOINT)
    source = saved_file.with_guests_completed(source, mount)
    context: Context | None = None
    planned: tuple[Snapshot, Observed, Plan] | None = None

    def make_plan() -> Plan:
        nonlocal context, planned
        status = status_of(RUN_DIR)
        guards.require_writable(status)
        here = observing.host_by_mount(status["node"], mount)
        is_ha_armed = guards.is_ha_armed(status)
        with observing.observe(here, source, mount, is_ha_armed=is_ha_armed) as observed:
            later = _later_guests(here.snapshot.files, source, observed)
            selection = selection_of(
                names, source, is_exact=is_exact, keys=keys, later_guests=later
            )
            if selection.is_everything:
                guards.refuse_active_ha(status, keeps_its_state=True)
            unchecked = saved_file.gaps_in(source, selection)
            if not source.is_single_file:
                unchecked += check_same_cluster(
                    here, source, is_partial=not selection.is_everything
                )
            context = context or _ask_proxmox(here.snapshot.files, source, observed)
            if planned is None or planned[:2] != (here.snapshot, observed):
                plan = plan_rollback(here.snapshot, source.snapshot, observed, selection, context)
                result = replace(here, snapshot=here.snapshot.after(plan.changes))
                plan.next_steps = [confirmed(x, result, mount) for x in plan.next_steps]
                planned = (here.snapshot, observed, plan)
        plan = planned[2]
        guards.refuse_giving_away(plan, here.name)
        if is_exact:
            unchecked += guards.check_idle(status, plan, mount.text)
        return replace(plan, decisions=[*unchecked, *source.notes, *plan.decisions])

    plan = make_plan()
    shows_lines = bool(names) and (is_exact or dialogue.as_json)
    method = WhileRunning(Job(RESTORE_NAME, make_plan), mount, keep_restore_point)
    carry_out(
        plan, method, _wording(plan, source, names, keys, shows_difference=shows_lines), dialogue
    )


def confirmed(step: NextStep, here: ThisHost, mount: Mount) -> NextStep:
    """Plan a restore from another backup. If that would fail, it is only advised as a dry run."""
    if not step.consent.backup:
        return step
    with suppress(CommandError, StorageError, OSError):
        source = observing.read_source(Path(step.consent.backup), None)
        selection = selection_of([*map(argument_of, step.names)], source)
        with observing.observe(here, source, mount, is_ha_armed=False) as observed:
            context = _ask_proxmox(here.snapshot.files, source, observed)
            plan = plan_rollback(here.snapshot, source.snapshot, observed, selection, context)
        if plan.changes and not plan.failures:
            return step
    return step._replace(consent=step.consent._replace(is_exact=True))


def _later_guests(present: Files, source: Source, observed: Observed) -> list[bytes]:
    """Return the paths of the guests that the backup lacks, but the history has."""
    paths = {vmid: past.path for vmid, past in observed.guests.items() if past.previous}
    paths |= {vmid: path for vmid, path in places_of(present).items() if vmid in paths}
    return [paths[vmid] for vmid in paths.keys() - places_of(source.snapshot.files).keys()]


def _ask_proxmox(present: Files, source: Source, observed: Observed) -> Context:
    """Return the means to ask Proxmox VE. A lost storage is asked by its last definition."""
    past = observed.files.get(STORAGES, LastChange())
    known = entries_of(STORAGES, source.snapshot.files.get(STORAGES, b""))
    earlier = ChainMap(*({**entries_of(STORAGES, x.previous)} for x in past.with_earlier))
    entries = {name: earlier[name] for name in known if name in earlier}
    entries |= entries_of(STORAGES, present.get(STORAGES, b"").strip() or past.previous)
    newest = with_entries(STORAGES, b"", entries)
    ask = CheckFacts(members_of(present), source.volumes)
    context = ask({STORAGES: newest}, source.snapshot.files)
    return replace(context, is_single_file=source.is_single_file)


def _wording(
    plan: Plan, source: Source, names: Sequence[str], keys: Sequence[str], *, shows_difference: bool
) -> Wording:
    subject = join_words([f"guest {x}" if x.isdecimal() else x for x in names] or [host_name()])
    if source.conf and not names:
        subject = "the cluster"
    if keys:
        subject = f"{join_words(keys)} of {subject}"
    return Wording(
        "restore",
        question(),
        f"{subject} {'are' if len(keys or names) > 1 else 'is'} restored",
        advice_after_restore(plan, source.argument, is_named=bool(names)),
        next_commands(plan.next_steps, source.argument),
        source="saved copy" if source.is_single_file else "backup",
        shows_difference=shows_difference,
    )
