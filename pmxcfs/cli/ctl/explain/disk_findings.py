"""Findings about a disk that is stalled or lags behind the tree in memory."""

from collections.abc import Iterator

from pmxcfs.admin.node_report import DatabaseReport
from pmxcfs.advice import Advice
from pmxcfs.cli.output import format_duration
from pmxcfs.options import DISK_DELAY_S_NORMAL, DISK_TIMEOUT_S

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
        yield Advice(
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
        yield Advice(
            "unsaved-tree",
            "this node has changes that the cluster does not have, and they are only in memory",
            ("do not reboot. Once the disk has stored them, run pmxcfs-ctl merge",),
            DISK_COMMANDS,
        )
