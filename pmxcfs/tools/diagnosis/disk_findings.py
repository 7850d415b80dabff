"""Diagnoses the database and its disk: full, stalled, damaged, or behind the tree in memory."""

from collections.abc import Iterator

from pmxcfs.admin.node_report import DatabaseReport, NodeReport, NodeView
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.options import DISK_DELAY_S_NORMAL, DISK_TIMEOUT_S
from pmxcfs.tools.output import format_bytes, format_duration, join_words
from pmxcfs.tools.status.cluster_view import format_since, quote_argument, ssh_command

FREE_BYTES_MIN = 64 * 1024 * 1024
DISK_COMMANDS = ("dmesg | tail -n 30", "cat /proc/pressure/io")


def is_lagging(database: DatabaseReport) -> bool:
    """Whether changes have been only in memory for longer than a healthy disk needs."""
    return database.get("behind_s", 0) >= DISK_DELAY_S_NORMAL


def is_silent(database: DatabaseReport) -> bool:
    """Whether the daemon has waited for the disk for longer than a healthy one needs."""
    return database.get("silent_s", 0) >= DISK_DELAY_S_NORMAL


def disk_concerns(database: DatabaseReport) -> Iterator[Advice]:
    """Report what is only in memory, and when the node will refuse changes."""
    if database["state"] == "writable" and is_lagging(database):
        error = database.get("behind_because")
        timeout = format_duration(database.get("timeout_s", DISK_TIMEOUT_S))
        limit = "after a minute" if error else f"once the disk has not responded for {timeout}"
        yield Unclassified(
            "disk-behind",
            f"the disk is {format_duration(database['behind_s'])} behind: this node has newer "
            "changes only in memory",
            (
                error or "the disk is stalled or very slow, or its file system is frozen",
                f"this node refuses writes {limit}, and HA then fences it: repair the disk, or "
                "migrate the guests",
                "do not restart pmxcfs meanwhile: it needs the disk to start",
            ),
            (f"df -h {database['path']}",) if error else DISK_COMMANDS,
        )
    if database.get("unsaved_trees"):
        yield Unclassified(
            "unsaved-tree",
            "this node has changes that the cluster does not have, and they are only in memory",
            ("do not reboot. Once the disk has stored them, run pmxcfs-ctl merge",),
            DISK_COMMANDS,
        )
    if spool_error := database.get("spool_error"):
        yield Unclassified(
            "spool",
            "the run directory cannot be written: each change of this node waits for the disk",
            (spool_error, "free some space there; pmxcfs needs no restart"),
            ("df -h /run/pve-cluster", "du -ax /run | sort -n | tail"),
        )
    yield from _check_space(database)


def peer_disk_concerns(status: NodeReport) -> Iterator[Advice]:
    """Pass on what other nodes have last reported of their disks."""
    for name, troubles in status.get("disk_troubles_elsewhere", {}).items():
        commands = (f"ssh {quote_argument(name)} pmxcfs-ctl explain",)
        effect = "refuses writes" if "refusing" in troubles else "holds changes in memory"
        yield Unclassified(
            "disk-elsewhere",
            f"{name} has reported that it {effect}, because its disk is stalled, slow or full",
            ("HA fences a node that refuses writes: repair that disk, or migrate the guests",),
            commands,
        )
        if "unsaved" in troubles:
            yield Unclassified(
                "unsaved-elsewhere",
                f"{name} has changes that the cluster does not have, and they are only in memory",
                ("do not reboot it. Once its disk has stored them, run pmxcfs-ctl merge there",),
                commands,
            )


def _check_space(database: DatabaseReport) -> Iterator[Advice]:
    """Report a disk that is full or slow while writes still succeed."""
    if database["state"] != "writable":
        return
    if behind := database.get("behind_because"):
        yield Unclassified(
            "database-behind",
            "the database cannot be written: small writes to /etc/pve still succeed until the "
            "journal is full",
            (
                *filter(None, (behind, _free_sentence(database))),
                "nothing is lost. pmxcfs retries every second, and needs no restart",
                _remedy_sentence(database),
            ),
            (f"df -h {database['path']}", f"fuser -v {database['path']}"),
        )
    elif not database["answers"]:
        sentence = "the disk is slow: it did not report the size of the database within 1 s"
        yield Unclassified("disk-slow", sentence, (), ("dmesg | tail -n 30",))
    else:
        yield from check_free_space(database["path"], database["free_bytes"])


def check_free_space(path: str, free_bytes: int | None) -> Iterator[Advice]:
    """Report that the database's disk is nearly full."""
    if free_bytes is not None and free_bytes < FREE_BYTES_MIN:
        sentence = f"the database's disk is nearly full: {format_bytes(free_bytes)} left"
        yield Unclassified("disk-nearly-full", sentence, (), (f"df -h {path}",))


def check_inodes(status: NodeView) -> Iterator[Advice]:
    """Report that no file can be created beside the database, however much space is free."""
    if status.get("lacks_inodes"):
        path = status["database"]["path"]
        yield Unclassified(
            "disk-inodes",
            "the database's file system has run out of inodes: it has too many files",
            ("remove those that you do not need, such as mail or caches; pmxcfs needs no restart",),
            (f"df -i {path}", f"du -x --inodes $(stat -c %m {path}) | sort -n | tail"),
        )


def database_causes(status: NodeView) -> Iterator[Advice]:
    """Report that the database or its disk blocks or refuses writes."""
    database = status["database"]
    if database["state"] == "writable":
        return
    yield from check_inodes(status)
    path, reason = database["path"], database["reason"]
    began = format_since(database["since_s"], status)
    space = (f"df -h {path}", f"fuser -v {path}")
    details = tuple(filter(None, [reason, _free_sentence(database)]))
    least = format_bytes(database["free_bytes_needed"])
    if database["state"] == "failed":
        yield _failed_database_advice(status, began, details)
    elif is_silent(database):
        yield Unclassified(
            "disk-silent",
            f"the disk has not responded for {format_duration(database['silent_s'])}: writes fail "
            "with EIO until it does",
            ("it is stalled, or its file system is frozen; no restart needed",),
            DISK_COMMANDS,
        )
    elif database["state"] == "waiting":
        sentence = f"writes have been blocked on the disk {began}; after 30 s they fail with EIO"
        yield Unclassified(
            "database-waits", sentence, (*details, _remedy_sentence(database)), space
        )
    else:
        retries = (
            f"pmxcfs retries every second; if the disk was full, it needs {least} of free space "
            "to resume"
        )
        yield Unclassified(
            "database-refuses",
            f"the database has not been writable {began}: writes fail with EIO until it recovers",
            (*details, f"{retries}; no restart needed"),
            space,
        )


def _failed_database_advice(status: NodeReport, began: str, details: tuple[str, ...]) -> Advice:
    """Return advice for an unusable config.db: how to restart the daemon without losing data.

    A plain restart is not safe, as the latest changes may exist only in the daemon's memory.
    ``began`` is a phrase that says for how long the database has been unusable.
    """
    database = status["database"]
    path, rescued = database["path"], database.get("rescued")
    saving, replacing = [], []
    others = [each for each in status["members"] if each["in_ring"] and not each["is_this_node"]]
    if others:
        absent = [str(each["name"]) for each in status["members"] if not each["in_ring"]]
        kept = "when started without a database, this node copies all files from the other nodes"
        if absent:
            kept += (
                f"; start {join_words(absent)} first, because an offline node may have changes "
                "that the running nodes lack"
            )
        writable = ssh_command(others[0], "pmxcfs-ctl status | grep 'state  *writable'")
        aside = f"mkdir -p /root/damaged && mv --backup=numbered {path}* /root/damaged/"
        replacing = [f"{writable} && {aside}"]
    elif rescued is None:
        kept = (
            "the contents of /etc/pve are in memory only: copy them before you restart pmxcfs, or "
            "they may be lost"
        )
        saving = ["cp -r /etc/pve /root/pve-before-restart"]
        replacing = [
            f"pmxcfs-db check {path}",
            "pmxcfs-db import /root/pve-before-restart /root/pve-before-restart.db",
            f"pmxcfs-db restore /root/pve-before-restart.db {path}   # if the check finds damage",
        ]
    else:
        kept = f"the contents of /etc/pve were saved from memory to {rescued}"
        replacing = [
            f"pmxcfs-db check {path}",
            f"pmxcfs-db restore {rescued} {path}   # if the check finds damage",
        ]
    return Unclassified(
        "database-failed",
        f"the database has been unusable {began}: this node is read-only until pmxcfs is restarted",
        (*details, kept),
        (
            *("dmesg | tail -n 30", *saving, "systemctl stop pve-cluster"),
            *(*replacing, "systemctl start pve-cluster"),
        ),
    )


def _free_sentence(database: DatabaseReport) -> str:
    free = database["free_bytes"]
    if not database["answers"]:
        return "the database's disk does not respond"
    return "" if free is None else f"{format_bytes(free)} free on that disk"


def _remedy_sentence(database: DatabaseReport) -> str:
    least = format_bytes(database["free_bytes_needed"])
    return f"free {least} if the disk is full, or stop the program that is locking the database"
