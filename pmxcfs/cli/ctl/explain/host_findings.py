"""Diagnoses settings of this host that are easily forgotten, and late renewals of HA's locks."""

from collections.abc import Iterator

from pmxcfs.admin.node_report import HA_LATE_S, HA_RESET_S, NodeReport
from pmxcfs.advice import Advice
from pmxcfs.cli.ctl.client import CorosyncState
from pmxcfs.cli.ctl.cluster_view import quote_argument, vote_counts
from pmxcfs.cli.ctl.explain.proxmox_advice import START_HA, STOP_HA, uses_ha
from pmxcfs.cli.output import join_words, plural


def override_concerns(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Report local mode and forced quorum, in which a node accepts changes that it should not."""
    peers = status.get("corosync_conf", {}).get("peers")
    stop_ha = STOP_HA if uses_ha(status) else ()
    ha_warning = ["HA on this node may start guests that run elsewhere"] if stop_ha else []
    if status["forced_local"] and peers:
        pid = status["pid"]
        yield Advice(
            "local",
            f"pmxcfs runs in local mode (-l), so this node is cut off from {join_words(peers)}",
            (
                *ha_warning,
                "when it rejoins, the side with more changes wins, and the other can be merged",
                "if DAEMON_OPTS in /etc/default/pmxcfs has that option, remove it first",
            ),
            (
                *stop_ha,
                f"kill {pid} && timeout 20 tail --pid={pid} -f /dev/null",
                "systemctl start pve-cluster corosync",
                *([START_HA] if stop_ha else []),
            ),
        )
    _, needed, expected = vote_counts(status, corosync)
    total = sum(member["votes"] for member in status["members"])
    if status["quorum"]["quorate"] and corosync.votes and expected < total and 2 * needed <= total:
        yield Advice(
            "forced-quorum",
            f"quorum is forced: corosync expects {plural(expected, 'vote')}, but the cluster has "
            f"{total}",
            (
                "if the other nodes are running, this is a split brain: change nothing here, and "
                'read "End a network partition after forced quorum" in the manual first',
                *ha_warning,
                "this ends when the nodes return, or are removed from the cluster",
            ),
            (
                *(f"{command}   # if other nodes are running" for command in stop_ha),
                "systemctl restart corosync   # if other nodes are running: ends forced quorum",
            ),
        )


def address_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report that the address which this node announces in ``.members`` is not its own."""
    if address := status.get("foreign_address"):
        yield Advice(
            "hosts-address",
            f"this node announces the address {address}, which none of its interfaces has: check "
            f"{status['node']} in /etc/hosts",
            (
                "other nodes use it for the web interface, consoles and migrations",
                "pmxcfs resolves the host name when it starts",
            ),
            ("ip -brief address", "${EDITOR:-editor} /etc/hosts", "systemctl restart pve-cluster"),
        )


def ha_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report the nodes that HA is about to reset."""
    for node, age_s in status["ha"]["lock_ages_s"].items() if "ha" in status else ():
        is_here = node == status["node"]
        if age_s < HA_LATE_S or not (is_here or status["writable"]):  # others may have renewed
            continue
        remote = "" if is_here else f"ssh {quote_argument(node)} "
        yield Advice(
            "ha-lock-late",
            f"{node} has not renewed its HA lock for {age_s} s: the watchdog resets a node after "
            f"{HA_RESET_S} s",
            (
                "a renewal needs a writable /etc/pve, and so does stopping HA",
                "do not remove the lock or force quorum: a guest could then run on two nodes",
            ),
            (f"{remote}systemctl status pve-ha-lrm pve-ha-crm",),
        )


def ha_notices(status: NodeReport) -> Iterator[Advice]:
    """Report that this node came close to a reset."""
    gap_s = (status["ha"]["longest_gap_s"] or 0) if "ha" in status else 0
    if gap_s >= HA_LATE_S > status["ha"]["lock_ages_s"][status["node"]]:
        yield Advice(
            "ha-lock-was-late",
            f"within the last hour, this node did not renew its HA lock for {gap_s} s; the limit "
            f"is {HA_RESET_S} s",
            commands=("journalctl --since -1h -u corosync -u pve-cluster -u pve-ha-lrm",),
        )
