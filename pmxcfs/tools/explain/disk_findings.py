"""Diagnoses the database and its disk: full, stalled, damaged, or behind the tree in memory."""

import shlex
from collections.abc import Iterator
from dataclasses import replace

from pmxcfs.core.advice import Advice, Condition, Recipe
from pmxcfs.core.control.node_report import DatabaseReport
from pmxcfs.core.options import DISK_DELAY_S_NORMAL, DISK_TIMEOUT_S
from pmxcfs.core.terminal.output import format_bytes, format_duration, join_words
from pmxcfs.tools.explain.cluster_view import format_since
from pmxcfs.tools.explain.facts import Facts

FREE_BYTES_MIN = 64 * 1024 * 1024
DISK_CHECKS = ("dmesg | tail -n 30", "cat /proc/pressure/io")


def is_lagging(database: DatabaseReport) -> bool:
    """Whether changes have been only in memory for longer than a healthy disk needs."""
    return database.get("behind_s", 0) >= DISK_DELAY_S_NORMAL


def safe_restart(facts: Facts) -> str:
    """Return the fix that restarts a read-only daemon, if it would return as it is now."""
    database = facts.status["database"]
    is_usable = database["state"] == "writable" or _has_room_again(facts)
    is_stored = is_usable and database["answers"] and not is_lagging(database)
    if facts.restart_problems or database.get("detached"):
        return ""
    keeps_mode = facts.is_clustered == (facts.conf_versions[0] is not None)
    is_safe = is_stored and not database.get("unsaved_trees") and keeps_mode
    return "systemctl restart pve-cluster" if is_safe and not facts.status["forced_local"] else ""


def _has_room_again(facts: Facts) -> bool:
    """Whether the daemon has given up on a disk that was full, and no longer is."""
    reason = facts.status["database"]["reason"] or ""
    is_full = _is_full(facts) or facts.status.get("lacks_inodes")
    return not facts.repairs_itself and "disk is full" in reason and not is_full


def database_refuses(facts: Facts) -> Iterator[Advice]:
    """Report that the database or its disk blocks or refuses writes."""
    database = facts.status["database"]
    if database["state"] == "writable":
        return
    yield from _check_inodes(facts)
    began = format_since(database["since_s"], facts.status)
    details = (*filter(None, [database["reason"]]), *_free_space(facts))
    if database["state"] == "failed":
        sentence = (
            f"the database has been unusable {began}: this node is read-only until it restarts"
        )
        advice = Advice("database-failed", sentence, details, DISK_CHECKS[:1])
        yield _with_replacement(facts, advice)
    elif database.get("silent_s", 0) >= DISK_DELAY_S_NORMAL:
        yield Advice(
            "disk-silent",
            f"the disk has not responded for {format_duration(database['silent_s'])}: writes fail "
            "with EIO until it does",
            (
                "the disk is stalled, or its file system is frozen. You do not need to restart "
                "pmxcfs",
            ),
            DISK_CHECKS,
        )
    elif database["state"] == "waiting" and not facts.has_timeouts:
        hints = [
            "the disk is stalled or very slow, or its file system is frozen. Restarting pmxcfs "
            "does not help"
        ]
        if facts.is_clustered:
            hints.append("this can block the other nodes too")
        yield Advice(
            "disk-silent",
            "the disk does not respond, and pmxcfs is blocked until it does",
            tuple(hints),
            DISK_CHECKS,
        )
    elif database["state"] == "waiting":
        sentence = f"writes have been blocked on the disk {began}; after 30 s they fail with EIO"
        yield Advice("database-waits", sentence, (*details, _remedy(facts)), _space_checks(facts))
    elif not facts.repairs_itself:
        sentence = f"pmxcfs cannot write to its database: {database['reason']}"
        hint = "writes fail until you have removed the cause and restarted pmxcfs"
        if _is_full(facts):
            hint = f"{_how_to_free(facts)}. Then restart pmxcfs: writes fail until you do"
        checks = (*_space_checks(facts), DISK_CHECKS[0])
        yield Advice(
            "database-refuses", sentence, (*details[1:], hint), checks, safe_restart(facts)
        )
    else:
        sentence = (
            f"the database has not been writable {began}: writes fail with EIO until it is "
            "writable again"
        )
        yield Advice("database-refuses", sentence, (*details, _remedy(facts)), _space_checks(facts))


def lost_at_restart(facts: Facts) -> Iterator[Advice]:
    """Report a database that was damaged or removed under a daemon which has not noticed."""
    database = facts.status["database"]
    detached = database.get("detached", ())
    damage = [each for each in facts.restart_problems if each.code == "database-damaged"]
    if database["state"] == "failed":
        return
    if removed := [path for path in detached if not path.endswith("-wal")]:
        sentence = f"{removed[0]} was deleted, moved or replaced: a restart would lose /etc/pve"
        yield _with_replacement(facts, Advice("database-detached", sentence))
    elif damage:
        sentence = (
            "the database is damaged: pmxcfs is serving the files from memory, but would fail to "
            "restart"
        )
        advice = Advice("database-damaged", sentence, damage[0].details, damage[0].checks)
        yield _with_replacement(facts, advice)
    elif detached:
        yield Advice(
            "log-detached",
            f"{detached[0]} was deleted while pmxcfs was using it: a crash would lose the latest "
            "changes",
            (
                "sqlite3 deletes this file if you open the database with it. Use pmxcfs-db "
                "snapshot instead",
                "make a backup now: it will include these changes. Then restart pmxcfs cleanly, "
                "which writes them to the database",
            ),
            (f"ls -l /proc/{facts.status['pid']}/fd",),
        )


def _with_replacement(facts: Facts, advice: Advice) -> Advice:
    """Say how to replace an unusable database. The latest changes may only be in memory."""
    is_alone = facts.seen[Condition.NO_OTHER_NODE]
    restore = Recipe.RESTORE_DATABASE if is_alone else Recipe.RESTORE_LAST_NODE
    status = facts.status
    fix = ""
    recipes = [Recipe.TAKE_OTHERS_COPY, restore]
    if facts.seen[Condition.OTHERS_HAVE_TREE]:
        hint = "the other nodes have a copy of all files"
        if absent := [each["name"] for each in facts.peers if not each["in_ring"]]:
            hint = f"start {join_words(absent)} first: it may have changes that the others lack"
    elif rescued := status["database"].get("rescued"):
        hint = f"restore the copy {rescued}, which pmxcfs saved from memory"
    else:
        hint = (
            "the contents of /etc/pve are in memory only: copy them before you stop pmxcfs. "
            f"Afterwards, see {Recipe.RESTORE_DATABASE}"
        )
        fix = f"cp -r {shlex.quote(status['mountpoint'])} /root/pve-{status['now_s']}"
        recipes = []
    advice = replace(advice, details=(*advice.details, hint), fix=fix)
    return advice.leading_to(*recipes, seen=facts.seen)


def falling_behind(facts: Facts) -> Iterator[Advice]:
    """Report what is only in memory, and when the node will refuse changes."""
    database = facts.status["database"]
    if database["state"] in ("writable", "waiting") and is_lagging(database):
        error = database.get("behind_because")
        timeout = format_duration(database.get("timeout_s", DISK_TIMEOUT_S))
        limit = "after a minute" if error else f"once the disk has not responded for {timeout}"
        yield Advice(
            "disk-behind",
            f"the disk is {format_duration(database['behind_s'])} behind: this node's database "
            "lacks the latest changes",
            (
                error or "the disk is stalled or very slow, or its file system is frozen",
                "this node cannot save files, but it still renews its locks. It will refuse those "
                f"too {limit}, and HA then fences it. Repair the disk",
                "do not restart pmxcfs until then: it cannot start without the disk",
            ),
            _space_checks(facts) if error else DISK_CHECKS,
        )
    if database.get("unsaved_trees"):
        yield Advice(
            "unsaved-tree",
            "this node has changes that the cluster does not have, and they exist only in memory",
            ("do not reboot. You can merge the changes once they have been written to disk",),
            DISK_CHECKS,
        )
    if spool_error := database.get("spool_error"):
        yield Advice(
            "spool",
            "the run directory cannot be written, so every change on this node waits for the disk",
            (spool_error, "free some space in that directory. You do not need to restart pmxcfs"),
            ("df -h /run/pve-cluster", "du -ax /run | sort -n | tail"),
        )


def short_of_space(facts: Facts) -> Iterator[Advice]:
    """Report a disk that is full or slow while writes still succeed."""
    database = facts.status["database"]
    if database["state"] != "writable":
        return
    yield from _check_inodes(facts)
    if behind := database.get("behind_because"):
        yield Advice(
            "database-behind",
            "the database cannot be written: writes to /etc/pve will fail within a minute",
            (behind, *_free_space(facts), _remedy(facts)),
            _space_checks(facts),
        )
    elif not database["answers"]:
        sentence = "the disk is slow: it did not report the size of the database within 1 s"
        yield Advice("disk-slow", sentence, (), DISK_CHECKS)
    else:
        hint = "free some space. Once a write has failed, all writes fail until pmxcfs is restarted"
        for advice in check_free_space(database["path"], database["free_bytes"]):
            yield advice if facts.repairs_itself else replace(advice, details=(hint,))


def trouble_elsewhere(facts: Facts) -> Iterator[Advice]:
    """Pass on what other nodes have last reported of their disks."""
    for name, troubles in facts.status.get("disk_troubles_elsewhere", {}).items():
        checks = facts.on([name], "pmxcfs-ctl explain")
        effect = "refuses writes" if "refusing" in troubles else "holds changes in memory"
        yield Advice(
            "disk-elsewhere",
            f"{name} has reported that it {effect}, because its disk is stalled, slow or full",
            ("HA fences a node that refuses writes: repair that disk, or migrate the guests",),
            checks,
        )
        if "unsaved" in troubles:
            yield Advice(
                "unsaved-elsewhere",
                f"{name} has changes that the cluster does not have, and they exist only in memory",
                (
                    "do not reboot that node. You can merge the changes there once they have "
                    "been written to its disk",
                ),
                checks,
            )


def check_free_space(path: str, free_bytes: int | None) -> Iterator[Advice]:
    """Report that the database's disk is nearly full."""
    if free_bytes is not None and free_bytes < FREE_BYTES_MIN:
        sentence = f"the database's disk is nearly full: {format_bytes(free_bytes)} left"
        details = (
            "overwriting or deleting a file will be the first operations to fail, while other "
            "changes still work",
        )
        yield Advice("disk-nearly-full", sentence, details, (f"df -h {shlex.quote(path)}",))


def _check_inodes(facts: Facts) -> Iterator[Advice]:
    if facts.status.get("lacks_inodes"):
        hint = "remove files that you do not need, such as old mail or caches"
        if facts.repairs_itself:
            hint += ". You do not need to restart pmxcfs"
        yield Advice(
            "disk-inodes",
            "the database's file system has run out of inodes: it has too many files",
            (hint,),
            (f"df -i {shlex.quote(facts.status['database']['path'])}",),
        )


def _free_space(facts: Facts) -> Iterator[str]:
    database = facts.status["database"]
    if not database["answers"]:
        yield "the database's disk does not respond"
    elif database["free_bytes"] is not None:
        yield f"{format_bytes(database['free_bytes'])} free on that disk"


def _is_full(facts: Facts) -> bool:
    database = facts.status["database"]
    return (database["free_bytes"] or 0) < database["free_bytes_needed"]


def _how_to_free(facts: Facts) -> str:
    needed = format_bytes(facts.status["database"]["free_bytes_needed"])
    zfs = " (ZFS snapshots keep deleted files allocated)" if facts.file_system == "zfs" else ""
    return f"free {needed}, but do not delete any config.db* file{zfs}"


def _remedy(facts: Facts) -> str:
    remedy = "if a program is locking the database, stop it"
    if _is_full(facts):
        remedy = _how_to_free(facts)
    return f"{remedy}. pmxcfs retries every second, so you do not need to restart it"


def _space_checks(facts: Facts) -> tuple[str, ...]:
    path = shlex.quote(facts.status["database"]["path"])
    if facts.file_system == "zfs" and _is_full(facts):
        return ("zfs list -o space,quota,refquota",)
    return (f"df -h {path}",) if _is_full(facts) else (f"fuser -v {path}",)
