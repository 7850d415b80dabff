"""Diagnoses replication: what this node is waiting for, and which nodes do not take part."""

from collections.abc import Iterator

from pmxcfs.admin.node_report import NodeReport, WaitReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import LOGS, CorosyncState
from pmxcfs.tools.output import format_duration, join_words, plural
from pmxcfs.tools.status.cluster_view import (
    is_in_tree_group,
    node_label,
    problem_of,
    quote_argument,
    ssh_command,
    vote_counts,
)

WAIT_S_NORMAL = 2.0
"""A synchronisation step or a write is reported as slow if it takes this long."""

METRICS_AGE_S_NORMAL = 45
"""Metrics older than this are reported as stale. pvestatd sends new ones every 10 s."""

CLOCK_SKEW_S_MAX = 60
"""The tolerated clock skew. Messages can be late by seconds, and locks expire after 120 s."""


def startup_causes(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Report that this node is read-only while it waits to synchronise with the other nodes.

    The daemon waits like this for up to 10 s after it has started or regained quorum.
    """
    wait = next((each for each in status["waits"] if each["who"] == "arrival"), None)
    if wait is None or status.get("newcomer") or corosync.state in ("dead", "hangs"):
        return
    whom = join_words([str(each) for each in wait["waits_for"]])
    yield Unclassified(
        "looking-around",
        "this node has just started pmxcfs or regained quorum, and is waiting for pmxcfs on "
        f"{whom}",
        (
            _wait_sentence(wait),
            "this node becomes writable as soon as it is in sync with the other nodes; it stops "
            "waiting for them after 10 s",
        ),
        _commands_for(wait, status),
    )


def sync_causes(status: NodeReport, *, is_cut_off: bool) -> Iterator[Advice]:
    """Report that this node is not in sync. ``is_cut_off`` says that a cause is already known."""
    if status["mode"] != "cluster":
        return
    mode, database = status["sync"]["mode"], status["database"]["state"]
    wait = next((each for each in status["waits"] if each["who"] == "tree"), None)
    waited = () if wait is None else (_wait_sentence(wait),)
    if mode == "synced":
        if not is_cut_off:
            yield from _check_delivery(status, wait)
    elif mode in ("start-sync", "update"):
        sentence = (
            "the nodes are synchronising their files: writes block, and fail with EBUSY after 10 s"
        )
        yield Unclassified("not-synced", sentence, waited, _commands_for(wait, status))
    elif mode == "start" and not is_cut_off:
        sentence = "pmxcfs has not joined corosync's process group yet: writes block until it has"
        yield Unclassified("joining", sentence, waited, ("corosync-cpgtool", LOGS))
    elif mode == "leave" and database == "writable":
        sentence = (
            "pmxcfs is leaving corosync's process group, and will rejoin automatically to "
            "resynchronise its files"
        )
        yield Unclassified("leaving", sentence, waited, (LOGS,))
    elif mode == "version-error":
        yield Unclassified(
            "version",
            "another node uses a newer protocol version: upgrade pmxcfs on this node to rejoin",
            (),
            (LOGS, "apt update && apt full-upgrade", "systemctl restart pve-cluster"),
        )
    elif mode == "error" and database != "failed":
        sentence = (
            "this node could not copy /etc/pve from the other nodes, and cannot rejoin until "
            "pmxcfs is restarted"
        )
        yield Unclassified("out", sentence, (), (LOGS, "systemctl restart pve-cluster"))


def queue_causes(status: NodeReport) -> Iterator[Advice]:
    """Report that too many writes are waiting."""
    queue = status["queue"]
    if queue["callers"] >= queue["callers_max"]:
        sentence = f"{queue['callers']} writes are queued: further writes fail with EBUSY"
        yield Unclassified("busy", sentence, (), (LOGS,))


def member_concerns(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Report nodes that are missing, or whose clock is wrong."""
    yield from _check_members(status, corosync)
    yield from _check_clocks(status)


def wait_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report waits that do not block writes."""
    yield from _check_status_group(status)
    yield from _check_fsync(status)


def member_notices(status: NodeReport) -> Iterator[Advice]:
    """Report nodes whose state this node does not know."""
    yield from _check_stale_metrics(status)
    yield from _check_never_synced(status)


def _wait_sentence(wait: WaitReport) -> str:
    """Return a sentence that says which nodes this node is waiting for, for how long, and why."""
    whom = join_words([str(each) for each in wait["waits_for"]])
    return f"waiting for {whom} for {format_duration(wait['waited_s'])}: {wait['what']}"


def _commands_for(wait: WaitReport | None, status: NodeReport) -> tuple[str, ...]:
    """Return commands to inspect and restart the nodes that an operation is waiting for.

    ``wait`` is the blocked operation's entry in the status report. The command that shows this
    node's log is always included, even if ``wait`` is None.
    """
    if wait is None or wait["waited_s"] < WAIT_S_NORMAL:
        return ("pmxcfs-ctl status   # check again in a few seconds", LOGS)
    awaited = [str(each) for each in wait["waits_for"]]
    slow = [
        member
        for member in status["members"]
        if any(each.startswith(f"{member['name']} ") for each in awaited)
    ]
    restarts = [ssh_command(each, "systemctl restart pve-cluster   # if it hangs") for each in slow]
    return (*(ssh_command(each, "pmxcfs-ctl status") for each in slow), *restarts, LOGS)


def _check_delivery(status: NodeReport, write: WaitReport | None) -> Iterator[Advice]:
    """Report that corosync delivers messages late, or not at all.

    ``write`` gives the cause and duration of a blocked write to /etc/pve; None if there is none.
    """
    commands = ("corosync-cfgtool -s", "journalctl -u corosync -n 50")
    if query := next((each for each in status["waits"] if each["who"] == "query"), None):
        yield Unclassified(
            "corosync-stalled",
            f"corosync has delivered nothing for {format_duration(query['waited_s'])}: writes "
            "block",
            (
                "either a node has just failed and corosync is forming a new membership, or the "
                "network is losing packets",
            ),
            commands,
        )
    elif write is not None and write["waited_s"] >= WAIT_S_NORMAL:
        yield Unclassified("slow", "writes are slow", (_wait_sentence(write),), commands)


def _check_members(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    if not status["quorum"]["quorate"] or not is_in_tree_group(status):
        return  # already reported as a cause
    missing = [member for member in status["members"] if problem_of(member, status)]
    if any(each["who"] == "tree" and each["waited_s"] < WAIT_S_NORMAL for each in status["waits"]):
        missing = [member for member in missing if not member["awaited"]]  # they are not late yet
    if not missing:
        return
    details = [f"{node_label(each)}: {problem_of(each, status)}" for each in missing]
    present, needed, _ = vote_counts(status, corosync)
    if present - 1 < needed:
        details.append("if one more vote is lost, the cluster becomes read-only")
    yield Unclassified(
        "members-missing",
        "some nodes do not take part in replication: "
        f"{join_words([str(member['name']) for member in missing])}",
        tuple(details),
        tuple(ssh_command(member, "pmxcfs-ctl status") for member in missing),
    )


def _check_clocks(status: NodeReport) -> Iterator[Advice]:
    """Report clock skew between nodes, naming the node whose clock is the outlier."""
    ahead_s = {
        member["name"]: member.get("clock_ahead_s") or 0
        for member in status["members"]
        if member["is_this_node"] or member.get("clock_ahead_s") is not None
    }

    def disagreements(name: str) -> int:
        return sum(abs(other - ahead_s[name]) > CLOCK_SKEW_S_MAX for other in ahead_s.values())

    worst = max(map(disagreements, ahead_s), default=0)
    if not worst:
        return
    wrong = [name for name in ahead_s if disagreements(name) == worst]
    right = [name for name in ahead_s if disagreements(name) < worst]
    if not right:  # two nodes, or no two that agree
        apart_s = max(ahead_s.values()) - min(ahead_s.values())
        sentence = f"the clocks of {join_words(wrong)} differ by {format_duration(apart_s)}"
    else:
        by_s = {name: ahead_s[name] - ahead_s[right[0]] for name in wrong}
        sentence = "; ".join(
            f"the clock of {name} is {format_duration(abs(s))} {'ahead' if s > 0 else 'behind'}"
            for name, s in by_s.items()
        )
    yield Unclassified(
        "clock",
        sentence,
        ("locks, login tickets, certificates and the cluster log need synchronised clocks",),
        tuple(f"ssh {quote_argument(name)} timedatectl" for name in wrong),
    )


def _check_status_group(status: NodeReport) -> Iterator[Advice]:
    waits = [each for each in status["waits"] if each["who"] == "status"]
    if status["sync"]["mode"] == "synced" and waits and waits[0]["waited_s"] >= WAIT_S_NORMAL:
        sentence = "metrics, addresses and log entries of other nodes are missing"
        yield Unclassified("status-group", sentence, (_wait_sentence(waits[0]),), (LOGS,))


def _check_fsync(status: NodeReport) -> Iterator[Advice]:
    wait = next((each for each in status["waits"] if each["who"] == "fsync"), None)
    if wait is not None and wait["waited_s"] >= WAIT_S_NORMAL:
        sentence = (
            f"{plural(wait['callers'], 'caller')} blocked in fsync, waiting for the nodes to "
            "write to disk"
        )
        yield Unclassified(
            "fsync-waits", sentence, (_wait_sentence(wait),), _commands_for(wait, status)
        )


def _check_never_synced(status: NodeReport) -> Iterator[Advice]:
    """Report the nodes with which this node's database has never been synchronised.

    Such nodes exist if config.db is new, was restored from a backup, or was last used by another
    daemon, such as the C pmxcfs. They may have changes that are missing on this node.
    """
    # The missing changes may even include writes that this node once acknowledged.
    names = [str(each["name"]) for each in status["members"] if not each.get("was_in_sync", True)]
    if names and status["mode"] == "cluster" and status["writable"]:
        yield Unclassified(
            "not-met",
            f"{join_words(names)} may have changes that this node lacks, because this node has "
            "not yet synchronised with every node",
            (
                "this node's database is new or restored, or was last used by a different daemon, "
                "such as the C pmxcfs",
            ),
        )


def _check_stale_metrics(status: NodeReport) -> Iterator[Advice]:
    """Report nodes that have stopped sending RRD metrics, which may mean that their pmxcfs hangs.

    This check is a fallback for nodes that do not support status queries, such as those that run
    Proxmox's original C pmxcfs.
    """
    for member in status["members"]:
        age_s, is_asked = member["metrics_age_s"], member["answers"] is not None
        if not member["in_group"] or is_asked or age_s is None or age_s < METRICS_AGE_S_NORMAL:
            continue
        yield Unclassified(
            "silent",
            f"{member['name']} has sent no metrics for {format_duration(age_s)}: its pvestatd is "
            "not running, or its pmxcfs is hanging",
            ("that node runs the C daemon or another pmxcfs version, which cannot be queried",),
            (ssh_command(member, "systemctl status pvestatd pve-cluster"),),
        )
