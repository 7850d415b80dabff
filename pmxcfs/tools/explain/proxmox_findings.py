"""Diagnoses what concerns Proxmox VE: its guests, HA's locks, and unsupported versions."""

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.control.node_report import HA_LATE_S, HA_RESET_S
from pmxcfs.core.host import proxmox
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import RRD_DIR
from pmxcfs.core.terminal.output import format_duration, format_time, join_words, percent, plural
from pmxcfs.tools.explain.facts import LOGS, Facts, Loss

CLIENT_BUFFER_BYTES = 2**20
"""The size of the largest IPC response that Proxmox's programs can receive without chunks."""

NAMED_MAX = 20
METRICS_WARNING_PERCENT = 80
WATCHDOG_DEVICE_S = 10
"""The time from when watchdog-mux gives up until the reset."""

_RESTORE_ASKS = (
    "restore shows its plan, asks for confirmation, and changes only the files and guests that "
    "you name"
)


def guests_without_conf(facts: Facts) -> Iterator[Advice]:
    """Report guests that are in use, but whose configuration is missing or on another node."""
    for vmid, kind, owner in facts.guests.misplaced:
        yield Advice(
            "guest-misplaced",
            f"guest {vmid} runs on this node, but its configuration is on {owner}, where it can be "
            "started a second time",
            (
                "if it runs on both nodes, stop one of them immediately: they write to the same "
                "disks. Otherwise move its configuration to this node",
            ),
            facts.on([owner], f"{'qm' if kind == 'qemu' else 'pct'} status {vmid}"),
            choices=(Recipe.FETCH_GUEST,),
        )
    if missing := facts.guests.missing:
        patterns = (f"{facts.status['mountpoint']}/nodes/*/*/{vmid}.conf" for vmid in missing)
        advice = Advice(
            "guest-without-conf",
            f"the configuration of guest {join_words([*map(str, missing)])} is missing, although "
            "it runs here or HA manages it",
            (
                "undo shows who removed it and what else was removed, and asks for confirmation "
                "before it restores anything",
            ),
            fix=shlex.join(["pmxcfs-ctl", "undo", *patterns]),
        )
        yield advice if facts.has_history else _from_backup(advice, facts)


def _from_backup(advice: Advice, facts: Facts) -> Advice:
    if not facts.guests.backups:
        hint = (
            "do not stop the guest. To restore its configuration from a backup, see "
            f"{Recipe.GET_BACK}"
        )
        return replace(advice, details=(hint,), fix="")
    fix = " && ".join(_restore(*each) for each in facts.guests.backups.items())
    return replace(advice, details=("do not stop the guest", _RESTORE_ASKS), fix=fix)


def _restore(archive: str, vmids: Sequence[int]) -> str:
    return shlex.join(["pmxcfs-ctl", "restore", archive, *map(str, vmids)])


def lost_guests(facts: Facts) -> Iterator[Advice]:
    """Report guests that are gone, although Proxmox VE has not destroyed them."""
    for loss in facts.losses:
        if loss.backup:
            yield Advice(
                "guests-removed",
                f"/etc/pve has lost {_guests(loss)}: the last good backup is {loss.backup}",
                (
                    f"it was made on {format_time(loss.time_s)}. {_RESTORE_ASKS}",
                    "if other files are missing too, add their paths to the command",
                    "if the loss was intended, rename or remove that archive",
                ),
                (shlex.join(["pmxcfs-db", "diff", loss.backup, facts.status["database"]["path"]]),),
                _restore(loss.backup, loss.vmids),
            )
        elif _is_of_a_member(loss, facts):
            yield _undo_advice(loss, facts)


def _is_of_a_member(loss: Loss, facts: Facts) -> bool:
    members = {facts.status["node"], *facts.peer_names}
    return any(path.split("/")[1] in members for path in loss.paths)


def _undo_advice(loss: Loss, facts: Facts) -> Advice:
    paths = (f"{facts.status['mountpoint']}/{path}" for path in loss.paths[:NAMED_MAX])
    return Advice(
        "guests-removed",
        f"the configuration of {_guests(loss)} was removed {_age(loss, facts)} ago: "
        "pmxcfs-ctl undo can restore it",
        (
            "undo shows who removed it and what else was removed, and asks for confirmation "
            "before it restores anything",
            "if the removal was intended, ignore this notice, which is shown for a week",
        ),
        fix=shlex.join(["pmxcfs-ctl", "undo", *paths]),
    )


def _guests(loss: Loss) -> str:
    return f"{plural(len(loss.vmids), 'guest')} ({_some(loss.vmids)})"


def _age(loss: Loss, facts: Facts) -> str:
    return format_duration(max(0, facts.status["now_s"] - loss.time_s))


def guests_left_behind(facts: Facts) -> Iterator[Advice]:
    """Report the losses that are often intended: with a former node's folder, or by a join."""
    for loss in facts.losses:
        if loss.copy:
            yield _join_advice(loss, facts)
        elif loss.paths and not _is_of_a_member(loss, facts):
            yield _undo_advice(loss, facts)


def _join_advice(loss: Loss, facts: Facts) -> Advice:
    details = [
        "joining a cluster replaces /etc/pve. pvecm has saved the previous contents in "
        f"{loss.copy}",
        "extract that file with pmxcfs-db, and copy back the guests and the storages that they "
        "need",
    ]
    if loss.taken:
        details.append(
            f"another node now uses {_some(loss.taken)}. Unless that is the same guest, this "
            "host's guest needs a free VMID"
        )
    return Advice(
        "guests-before-join",
        f"this host had {_guests(loss)} before it joined the cluster {_age(loss, facts)} ago, but "
        "they are missing now",
        tuple(details),
        fix=shlex.join(["pmxcfs-db", "extract", loss.copy, f"/root/before-join-{loss.time_s}"]),
    )


def _some(vmids: Sequence[int]) -> str:
    return abbreviate_names([*map(str, vmids)], NAMED_MAX)


def ha_lock_late(facts: Facts) -> Iterator[Advice]:
    """Report the nodes that HA is about to reset."""
    status = facts.status
    if "ha" not in status:
        return
    # Every node waits for some seconds when another one fails.
    only_waits = status["quorum"]["quorate"] and status["database"]["state"] == "writable"
    for node, age_s in status["ha"]["lock_ages_s"].items():
        # A read-only node cannot renew its own lock, and does not see the renewals of others.
        if not (status["writable"] or node == status["node"]):
            continue
        if age_s < HA_LATE_S and (status["writable"] or only_waits):
            continue
        outlook = f"the watchdog resets a node after {HA_RESET_S} s"
        if age_s > HA_RESET_S + WATCHDOG_DEVICE_S:
            outlook = "it has already been reset, or its watchdog is not armed"
        yield Advice(
            "ha-lock-late",
            f"{node} has not renewed its HA lock for {age_s} s: {outlook}",
            (
                "HA needs a writable /etc/pve to renew the lock, and also to stop",
                "do not remove the lock or force quorum: a guest could then run on two nodes",
            ),
            facts.on([node], "systemctl status pve-ha-lrm pve-ha-crm"),
        )


def ha_lock_was_late(facts: Facts) -> Iterator[Advice]:
    """Report that this node came close to a reset."""
    ha = facts.status.get("ha")
    if ha and (ha["longest_gap_s"] or 0) >= HA_LATE_S > ha["lock_ages_s"][facts.status["node"]]:
        yield Advice(
            "ha-lock-was-late",
            "within the last hour, this node did not renew its HA lock for "
            f"{ha['longest_gap_s']} s; the limit is {HA_RESET_S} s",
            checks=("journalctl --since -1h -u corosync -u pve-cluster -u pve-ha-lrm",),
        )


def newer_proxmox(facts: Facts) -> Iterator[Advice]:
    """Report the requests and changes that are known to need a newer pmxcfs."""
    if (report := facts.status.get("compatibility")) is None:
        return
    lasting = "this is reported until pmxcfs is restarted"
    if numbers := report["unknown_requests"]:
        yield Advice(
            "unknown-request",
            f"pmxcfs has refused unknown IPC requests: {', '.join(map(str, numbers))}",
            ("if Proxmox VE is newer than this pmxcfs, upgrade pmxcfs or roll back", lasting),
            (proxmox.NEWER_RELEASE,),
            recipe=Recipe.UPGRADE,
        )
    if report["has_larger_files"]:
        yield Advice(
            "larger-files",
            "another node allows files of more than 1 MiB, which this node cannot write",
            ("this node copies each such file in a synchronisation, which delays changes", lasting),
            (f"find {shlex.quote(facts.status['mountpoint'])} -size +1024k", proxmox.NEWER_RELEASE),
            recipe=Recipe.UPGRADE,
        )
    if facts.status["sync"]["mode"] == "unverified":
        yield Advice(
            "unverified",
            "a change may have had a different result on other nodes, so a file may differ here",
            (
                "this node compares its files with the other nodes' files a few seconds after "
                "the last such change",
            ),
            (LOGS,),
        )


def remarks(facts: Facts) -> Iterator[Advice]:
    """Report the differences that need not be faults."""
    if facts.are_backups_unreadable:
        sentence = (
            "the guests could not be compared with the backups: the backup disk may be hanging"
        )
        yield Advice("guests-unchecked", sentence)
    if error := facts.guests.read_error:
        sentence = "the guests in use could not be compared with their configurations"
        yield Advice("guests-unchecked", sentence, (error,))
    if (report := facts.status.get("compatibility")) is None:
        return
    yield from proxmox.check_version(report["pve_cluster"])
    used = percent(report.get("metrics_bytes", 0), CLIENT_BUFFER_BYTES)
    if used >= METRICS_WARNING_PERCENT and not report.get("has_sent_chunks"):
        yield Advice(
            "metrics-size",
            f"the cluster's metrics take {used} % of the 1 MiB that Proxmox VE can receive",
            (
                "above that limit, Proxmox VE's request for the state of all guests fails. The C "
                "daemon has the same limit",
                "upgrade Proxmox VE, or remove unused guests and storages",
            ),
            (f"wc {shlex.quote(facts.status['mountpoint'])}/.rrd",),
        )
    if reasons := report["unapplied_changes"]:
        yield Advice(
            "unapplied-changes",
            f"this node could not apply a change from {join_words([*reasons])}",
            (
                *(f"{node}: {reason}" for node, reason in reasons.items()),
                "this node then synchronises with the others to receive the change. If the "
                "sender runs a newer Proxmox VE, upgrade pmxcfs or roll back",
            ),
            (LOGS, proxmox.NEWER_RELEASE),
        )
    if proxmox.is_release_8(report["pve_cluster"]) and facts.has_graphs_9:
        aside = "/root/graphs-9.0"
        yield Advice(
            "unused-graphs",
            "an earlier pmxcfs has written graph data in the format of Proxmox VE 9: move it aside",
            ("otherwise pve8to9 assumes that the graph data has already been migrated",),
            fix=f"mkdir -p {aside} && mv --backup=numbered -t {aside} {RRD_DIR}/pve-*-9.0",
        )
