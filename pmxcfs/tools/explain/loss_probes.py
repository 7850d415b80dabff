"""Looks for guests that are gone, in the history, the backups, and pvecm's copy before a join."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.history.author_lookup import OWN_PROGRAMS
from pmxcfs.core.history.db_reader import READ_ERRORS, UNKNOWN_DIGEST, History
from pmxcfs.core.options import HISTORY_NAME
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check.present import Abandoned
from pmxcfs.tools.explain.facts import Facts, Loss
from pmxcfs.tools.explain.host_probes import REPORTED_S, listed_guests
from pmxcfs.tools.system.c_daemon.probes import unless_stalled
from pmxcfs.tools.system.client import UnreachableError, ask

REVISIONS_MAX: Final = 20_000
TOGETHER_MS: Final = 60_000
PAUSE_MS: Final = 2000

_BEFORE_JOIN: Final = re.compile(r"config-(\d+)\.sql\.gz|config\.db\.(\d+)\.bak")
"""Source: ``cfs_backup_database`` and ``cfs_rename_db_unsafe`` in PVE::Cluster."""


def with_losses(facts: Facts, run_dir: Path) -> Facts:
    """Add the guests that are gone. That needs root, a writable node and a working disk."""
    database = facts.status["database"]
    if not (facts.is_writable and database["answers"] and os.geteuid() == 0):
        return facts
    state_dir = Path(database["path"]).parent
    losses = [*_of_last_week(facts, run_dir, state_dir)]
    backup = facts.status.get("backup")
    if backup is None or backup["last_good_s"] is None:
        return replace(facts, losses=losses)
    # The backups may be on a share that hangs.
    found = unless_stalled(_search_backups, state_dir, facts.guests.missing, _abandoned(facts))
    if found is None:
        return replace(facts, losses=losses, are_backups_unreadable=True)
    in_backups, holders = found
    known = {vmid for each in losses for vmid in each.vmids}
    for loss in in_backups:
        if vmids := [each for each in loss.vmids if each not in known]:
            losses.append(loss._replace(vmids=vmids))
    return replace(facts, losses=losses, guests=replace(facts.guests, backups=holders))


def _abandoned(facts: Facts) -> Abandoned:
    return {int(vmid): volumes for vmid, volumes in facts.tree.abandoned.items()}


def _of_last_week(facts: Facts, run_dir: Path, state_dir: Path) -> Iterator[Loss]:
    since_s = facts.status["now_s"] - REPORTED_S
    with suppress(UnreachableError, CommandError, StorageError, OSError):
        # The daemon writes the history first, which also shows that a read will not hang.
        history = ask(run_dir, "history")["history"] if facts.has_history else None
        if history and history.get("doubt"):
            return
        if (listed := listed_guests(facts.status["mountpoint"])) is None:
            return
        owners = {vmid: each["node"] for vmid, each in listed.items()}
        joins = [*_left_by_join(state_dir, owners, since_s)]
        yield from joins
        if history:
            known = {*owners, *(vmid for each in joins for vmid in each.vmids)}
            yield from _removed(state_dir / HISTORY_NAME, known, _abandoned(facts), since_s)


def _search_backups(
    state_dir: Path, missing: Sequence[int], abandoned: Abandoned
) -> tuple[list[Loss], dict[str, list[int]]] | None:
    """Return the accidental losses, and the ``missing`` guests by their newest archive."""
    from pmxcfs.tools.backup import backup_lookup  # late, because it loads SQLite

    try:
        archives = backup_lookup.host_archives(state_dir)
        losses = backup_lookup.present_losses(state_dir, abandoned)
    except (CommandError, StorageError):
        return None
    holders = {}
    wanted = {*missing}
    for archive in reversed(archives):
        with suppress(StorageError):
            if wanted and archive.is_own and (held := wanted & archive.read().guests.keys()):
                holders[str(archive.path)] = sorted(held)
                wanted -= held
    return [Loss(x.archive.time_s, x.vmids, backup=str(x.archive.path)) for x in losses], holders


def _removed(path: Path, known: set[int], abandoned: Abandoned, since_s: int) -> Iterator[Loss]:
    """Yield the guests that were deleted with their folder, all at once or without their disks."""
    try:
        with closing(History(path)) as history:
            revisions = history.revisions(b"nodes", REVISIONS_MAX)
    except READ_ERRORS:
        return
    deleted = [
        each for each in revisions if each.action == "delete" and each.time_ms >= since_s * 1000
    ]
    removed_ms = {each.path: each.time_ms for each in deleted}
    last = {guest.vmid: each for each in deleted if (guest := parse_guest_path(each.path))}
    by_hand = {
        vmid: each
        for vmid, each in sorted(last.items())
        if vmid not in known and each.replaced != UNKNOWN_DIGEST
        if not (each.author.is_proxmox or each.author.program in OWN_PROGRAMS.values())
    }
    # Proxmox VE never removes a guest's folder, and who removes only its file usually means it.
    lost = {
        vmid: each
        for vmid, each in by_hand.items()
        if 0 <= removed_ms.get(each.path.rpartition(b"/")[0], 0) - each.time_ms < TOGETHER_MS
    }
    lost |= {vmid: each for vmid, each in by_hand.items() if vmid in abandoned}
    if not known:
        series = _last_series({vmid: each.time_ms for vmid, each in last.items()})
        # Without a program, a removal came from another node, where Proxmox VE may have made it.
        at_once = {x: each for x, each in by_hand.items() if x in series and each.author.program}
        if len(at_once.keys() - lost.keys()) > 1:
            lost |= at_once
    if lost:
        time_s = max(each.time_ms for each in lost.values()) // 1000
        yield Loss(time_s, [*lost], paths=[os.fsdecode(each.path) for each in lost.values()])


def _last_series(times_ms: Mapping[int, int]) -> set[int]:
    """Return the guests that were removed after the last pause, as by one command."""
    series: list[int] = []
    for vmid in sorted(times_ms, key=times_ms.__getitem__):
        if series and times_ms[vmid] - times_ms[series[-1]] >= PAUSE_MS:
            series.clear()
        series.append(vmid)
    return {*series}


def _left_by_join(state_dir: Path, owners: Mapping[int, str], since_s: int) -> Iterator[Loss]:
    """Yield the guests of each copy that their node lacks now. The VMID may be another guest's."""
    for copy in sorted((*state_dir.glob("backup/config-*"), *state_dir.glob("config.db.*.bak"))):
        name = _BEFORE_JOIN.fullmatch(copy.name)
        if name is None or (time_s := int(name[1] or name[2])) < since_s:
            continue
        from pmxcfs.tools.offline.backup_reader import open_backup
        from pmxcfs.tools.offline.guests import guests_of

        with suppress(StorageError), open_backup(copy) as backup:
            guests = guests_of(backup.examine().tree)
            vmids = sorted(each.vmid for each in guests if owners.get(each.vmid) != each.node)
            if vmids:
                yield Loss(time_s, vmids, copy=str(copy), taken=[*filter(owners.get, vmids)])
