"""Diagnoses this host: its mounts, name and IPC service, and forgotten settings."""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.terminal.output import format_bytes, format_duration
from pmxcfs.tools.explain.disk_findings import safe_restart
from pmxcfs.tools.explain.facts import LOGS, Facts

SHARED_MEMORY_BYTES_MIN: Final = 4 * 1024 * 1024
"""The free space that /dev/shm needs. Each IPC client takes about three buffers of 1 MiB."""

BACKUP_AGE_S_MAX: Final = 2 * 86_400

_CONTAINER: Final = re.compile(
    r"/lxc/(\d+)\b|/lxc\.payload\.([^/\n]+)|/(?:docker[-/]|libpod-)([0-9a-f]{12})"
    r"|/systemd-nspawn@([^/\n]+)\.service|/machine-([^/\n]+)\.scope"
)
_SERVICE: Final = re.compile(r"/system\.slice/(?:[^/\n]+\.slice/)*([^/\n]+\.service)")


def not_mounted(facts: Facts) -> Iterator[Advice]:
    """Report that /etc/pve is not mounted, or not visible to other programs."""
    place = facts.status["mountpoint"]
    strays = (
        "files that are written there while it is unmounted are moved aside at the next start of "
        "pmxcfs"
    )
    if not facts.repairs_itself:
        strays = "files that are written there while it is unmounted prevent pmxcfs from starting"
    if facts.status.get("mount_is_hidden"):
        yield Advice(
            "mount-hidden",
            f"the mount on {place} is only visible to pmxcfs, which runs in a private mount "
            "namespace",
            (
                "remove settings like PrivateTmp=, ProtectHome= and ProtectSystem= from the unit, "
                "and restart it",
                strays,
            ),
            ("systemctl cat pve-cluster",),
        )
    elif not facts.status["mounted"]:
        sentence = f"nothing is mounted on {place}: it was unmounted while pmxcfs was running"
        yield Advice("not-mounted", sentence, (strays,), (LOGS,), safe_restart(facts))


def wrong_name(facts: Facts) -> Iterator[Advice]:
    """Report that the host name differs from this node's name in corosync.conf."""
    status = facts.status
    for name in (member["name"] for member in status["members"] if member["is_this_node"]):
        if name != status["node"] and facts.conf.get("other_cluster") is None:
            yield Advice(
                "other-name",
                f"this host is called {status['node']}, but corosync.conf calls it {name}: the two "
                "names must match",
                ("tools look for a node's files and address under its host name",),
                recipe=Recipe.RESTORE_NAME,
            )


def unresolved_name(facts: Facts) -> Iterator[Advice]:
    """Report that the daemon would find no address at its next start."""
    hint = "do not restart pmxcfs or reboot until this is corrected: pmxcfs would not start"
    for advice in facts.restart_problems:
        if advice.code == "no-address":
            yield replace(advice, details=(hint,))


def wrong_address(facts: Facts) -> Iterator[Advice]:
    """Report that the address which this node announces in ``.members`` is not its own."""
    if address := facts.status.get("foreign_address"):
        yield Advice(
            "hosts-address",
            f"this node announces the address {address}, which none of its interfaces has: check "
            f"{facts.status['node']} in /etc/hosts",
            ("other nodes use it for the web interface, consoles and migrations",),
            ("ip -brief address",),
            recipe=Recipe.RESTORE_NAME,
        )


def ipc_unusable(facts: Facts) -> Iterator[Advice]:
    """Report problems of the IPC service, which the web interface, pvestatd and others need."""
    trouble, free_bytes = facts.status["ipc_trouble"], facts.status["shared_memory_free_bytes"]
    if trouble is None and free_bytes is not None and free_bytes < SHARED_MEMORY_BYTES_MIN:
        trouble = f"/dev/shm has {format_bytes(free_bytes)} left"
    if trouble is not None:
        checks = ("df -h /dev/shm", "ls -lS /dev/shm | head", "grep pve2 /proc/net/unix", LOGS)
        yield Advice("ipc", f"management tools cannot connect: {trouble}", (), checks)


def backup_stopped(facts: Facts) -> Iterator[Advice]:
    """Report that the nightly backup is enabled, but will not run before the next boot."""
    if facts.status.get("backup_timer_is_stopped"):
        sentence = "the nightly backup is enabled, but its timer is stopped"
        checks = ("systemctl status pmxcfs-backup.timer",)
        yield Advice("backup-stopped", sentence, (), checks, "systemctl start pmxcfs-backup.timer")


def backup_overdue(facts: Facts) -> Iterator[Advice]:
    """Report that the last backup is incomplete, or that the nightly one does not succeed."""
    if skipped := facts.status.get("backup_skipped"):
        sentence = f"the last backup is incomplete: it lacks {', '.join(skipped)}"
        hint = (
            "pmxcfs-ctl backup prints all such paths with their reasons. Remove the cause, or "
            "pass a path to --exclude. This is reported until a backup is complete"
        )
        yield Advice("backup-failed", sentence, (hint,))
    elif (backup := facts.status.get("backup")) and backup["enabled_s"]:
        now_s = facts.status["now_s"]
        # A time from the future was taken from a wrong clock, and must not hide a failure.
        times_s = [each for each in (backup["enabled_s"], backup["last_good_s"]) if each]
        age_s = min(abs(now_s - each) for each in times_s)
        if age_s > BACKUP_AGE_S_MAX:
            sentence = f"the nightly backup has not succeeded for {format_duration(age_s)}"
            if max(times_s) > now_s:
                sentence += ", or the clock is or was wrong"
            checks = ("journalctl -u pmxcfs-backup -n 20", "systemctl status pmxcfs-backup.timer")
            yield Advice("backup-overdue", sentence, (), checks)
        elif facts.status.get("backup_has_failed"):
            sentence = (
                "the last run of the nightly backup has failed, or a step that runs after it has "
                "failed"
            )
            hint = "this is reported until the service pmxcfs-backup succeeds"
            yield Advice("backup-failed", sentence, (hint,), ("journalctl -u pmxcfs-backup -n 20",))


def backup_off(facts: Facts) -> Iterator[Advice]:
    """Report that a new installation has got its files back, but not its nightly backup."""
    if facts.was_restored:
        sentence = "this host was restored from a backup, and its nightly backup is off"
        hint = (
            "turn it on, with a directory on another disk. This is reported until the next "
            "backup is made"
        )
        yield Advice("backup-off", sentence, (hint,), recipe=Recipe.BACK_UP)


def temporary_settings(facts: Facts) -> Iterator[Advice]:
    """Report settings that are meant to be temporary."""
    status = facts.status
    if status["forced_local"] and (not facts.conf or facts.conf_versions[0] is not None):
        sentence = "pmxcfs was started with --local: other nodes do not get this node's changes"
        yield Advice("local", sentence)
    if status["restart_flag"]:
        yield Advice(
            "restart-flag",
            "the restart flag file exists, so Proxmox tools keep retrying their connection to "
            "pmxcfs instead of failing at once",
        )
    if status.get("debug"):
        yield Advice("debug", "debug logging is on", fix="pmxcfs-ctl debug off")


def dead_mounts(facts: Facts) -> Iterator[Advice]:
    """Report services and containers whose bind mount of /etc/pve belongs to an earlier daemon."""
    for pid, cgroups, paths in facts.dead_mounts:
        holder = f"process {pid}"
        remedy = "restart it"
        if not pid:
            holder = "this host"
            remedy = "unmount that path, and mount it again"
        elif container := _CONTAINER.search(cgroups):
            holder = f"container {next(filter(None, container.groups()))}"
        elif service := _SERVICE.search(cgroups):
            holder = service[1]
        yield Advice(
            "dead-mount",
            f"{holder} still has a dead mount at {', '.join(paths)}, left from before a pmxcfs "
            "restart",
            (f'every access fails with "Transport endpoint is not connected": {remedy}',),
            (f"ps -fp {pid}" if pid else "findmnt -t fuse",),
        )
