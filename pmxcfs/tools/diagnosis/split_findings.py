"""Diagnoses a node that accepts changes apart from its cluster, and says how to rejoin safely.

The causes are local mode, a start without corosync.conf, and forced quorum. At the rejoin, the tree
with more changes wins. Under HA this node's must lose: its HA manager may have taken the locks and
guests of the other nodes, which would then be fenced.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pmxcfs.admin.node_report import HA_RESET_S, NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import CorosyncState
from pmxcfs.tools.diagnosis.conf_findings import HOST_CONF, TREE_CONF, conf_versions
from pmxcfs.tools.diagnosis.proxmox_advice import KILL_GUEST, START_HA, STOP_HA, uses_ha
from pmxcfs.tools.output import join_words, plural
from pmxcfs.tools.status.cluster_view import conf_of, quote_argument, vote_counts

_ASIDE: Final = "/root/split"
_STOP: Final = "systemctl stop pve-cluster"
_START: Final = "systemctl start pve-cluster corosync"
_MERGE: Final = "when it rejoins, the side with more changes wins, and the other can be merged"


def split_concerns(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Report that this node accepts changes that the other nodes do not get."""
    conf = conf_of(status)
    if status["mode"] == "cluster":
        yield from _check_forced_quorum(status, corosync)
    elif status["forced_local"]:
        if conf.get("peers"):
            yield _local_mode_advice(status)
    elif status["host_has_corosync_conf"] and not conf.get("is_sample"):
        if conf_versions(status)[0] is None:
            yield _missing_conf_advice(status)
        elif conf.get("peers"):
            sentence = "this node runs standalone, because pmxcfs started without a corosync.conf"
            advice: Advice = Unclassified(
                "standalone", sentence, (_MERGE,), ("systemctl restart pve-cluster",)
            )
            yield _rejoin_under_ha(advice, status, _STOP, _START)


def _local_mode_advice(status: NodeReport) -> Advice:
    pid, peers = status["pid"], conf_of(status)["peers"]
    stop = f"kill {pid} && timeout 20 tail --pid={pid} -f /dev/null"
    advice: Advice = Unclassified(
        "local",
        f"pmxcfs runs in local mode (-l), so this node is cut off from {join_words(peers)}",
        (_MERGE, "if DAEMON_OPTS in /etc/default/pmxcfs has that option, remove it first"),
        (stop, _START),
    )
    return _rejoin_under_ha(advice, status, stop, _START)


def _missing_conf_advice(status: NodeReport) -> Advice:
    copy = f"cp {HOST_CONF} {TREE_CONF}"
    restore = f"{copy}   # if the node belongs to a cluster"
    advice: Advice = Unclassified(
        "corosync-conf-missing",
        "this node runs standalone, although its host has a corosync.conf",
        ("/etc/pve has no corosync.conf, so other nodes do not get this node's changes", _MERGE),
        (restore, "systemctl restart pve-cluster"),
    )
    # The cluster's tree, which replaces this one, probably lacks the file too.
    again = f"timeout 30 sh -c 'until {copy}; do sleep 2; done'"
    advice = _rejoin_under_ha(advice, status, f"{copy} && {_STOP}", _START, again)
    leave = f"rm {HOST_CONF}   # instead of all this, if the node no longer belongs to a cluster"
    return replace(advice, checks=(*advice.commands, leave))


def _check_forced_quorum(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    _, needed, expected = vote_counts(status, corosync)
    total = sum(member["votes"] for member in status["members"])
    if status["quorum"]["quorate"] and corosync.votes and expected < total and 2 * needed <= total:
        restart = "systemctl restart corosync"
        advice: Advice = Unclassified(
            "forced-quorum",
            f"quorum is forced: corosync expects {plural(expected, 'vote')}, but the cluster has "
            f"{total}",
            (
                "if the other nodes are running, this is a split brain: change nothing here, and "
                "run the commands on each node of this side before you repair the network",
                "otherwise this ends when the nodes return, or are removed from the cluster",
            ),
            (restart,),
        )
        advice = _rejoin_under_ha(advice, status, _STOP, restart, _START)
        condition = "   # if other nodes are running"
        commands = (each if "#" in each else each + condition for each in advice.commands)
        yield replace(advice, checks=tuple(commands))


def _rejoin_under_ha(advice: Advice, status: NodeReport, stop: str, *start: str) -> Advice:
    """Under HA, replace the commands with those that rejoin without this node's database."""
    if not uses_ha(status):
        return advice
    path = quote_argument(status["database"]["path"])
    details = (
        *(each for each in advice.details if each != _MERGE),
        "HA on each side may have started the other side's guests: kill those that run twice "
        "here, since qm stop and pct stop only send a request to HA",
        "it may also have taken the other nodes' locks, so they would be fenced if this node's "
        "/etc/pve replaced theirs. Without its database, this node gets theirs when it rejoins",
        f"afterwards, to list what differed here: pmxcfs-db diff {path} {_ASIDE}/config.db",
    )
    aside = (
        f"mkdir -p {_ASIDE} && mv --backup=numbered {path}* {_ASIDE}/   # only if other nodes "
        "have quorum without this one"
    )
    kills = (
        f"{each}   # for each {kind} guest that runs twice" for kind, each in KILL_GUEST.items()
    )
    commands = (*kills, stop, aside, *start)
    if status["node"] in status["ha"]["lock_ages_s"]:
        return replace(advice, details=details, checks=(*STOP_HA, *commands, START_HA))
    # Outside of the cluster this node has another id, so it cannot renew a lock from before.
    hurry = (
        "if HA was active here, it can neither renew its lock nor be stopped: rejoin within "
        f"{HA_RESET_S} s of leaving the cluster, or the node is reset"
    )
    return replace(advice, details=(hurry, *details), checks=commands)
