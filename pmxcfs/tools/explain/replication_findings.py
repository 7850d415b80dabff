"""Diagnoses replication: what this node is waiting for, and which nodes do not take part."""

from collections.abc import Iterator

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.control.node_report import WaitReport
from pmxcfs.core.terminal.output import format_duration, join_words, plural
from pmxcfs.tools.explain.cluster_view import (
    format_since,
    is_in_tree_group,
    node_label,
    problem_of,
    vote_counts,
)
from pmxcfs.tools.explain.disk_findings import safe_restart
from pmxcfs.tools.explain.facts import COROSYNC_LOGS, LOGS, Facts
from pmxcfs.tools.explain.network_findings import link_checks, link_evidence

WAIT_S_NORMAL = 2.0
"""A synchronisation step or a write is reported as slow if it takes this long."""

METRICS_AGE_S_NORMAL = 45
"""Metrics older than this are reported as stale. pvestatd sends new ones every 10 s."""

CLOCK_SKEW_S_MAX = 60
"""The tolerated clock skew. Messages can be late by seconds, and locks expire after 120 s."""


def _wait_of(facts: Facts, who: str) -> WaitReport | None:
    return next((each for each in facts.status["waits"] if each["who"] == who), None)


def _describe(wait: WaitReport) -> str:
    whom = join_words(wait["waits_for"])
    return f"waiting for {whom} for {format_duration(wait['waited_s'])}: {wait['what']}"


def _checks_for(wait: WaitReport | None, facts: Facts) -> tuple[str, ...]:
    """Return checks of the nodes that hold up a long wait."""
    if wait is None or wait["waited_s"] < WAIT_S_NORMAL:
        return ("pmxcfs-ctl status", LOGS)
    late = [
        each["name"]
        for each in facts.peers
        if each["in_ring"] and (each["awaited"] or each["answers"] is False or not each["in_group"])
    ]
    return (*facts.on(late, "pmxcfs-ctl status"), LOGS)


def startup_wait(facts: Facts) -> Advice | None:
    """Report the wait of up to 10 s for other daemons, after a start or a regained quorum."""
    if (wait := _wait_of(facts, "arrival")) is None or facts.status.get("newcomer"):
        return None
    return Advice(
        "looking-around",
        "this node has just started pmxcfs or regained quorum, and is waiting for pmxcfs on "
        f"{join_words(wait['waits_for'])}",
        (_describe(wait), "this node becomes writable as soon as it is in sync, or after 10 s"),
        _checks_for(wait, facts),
    )


def not_in_sync(facts: Facts) -> Iterator[Advice]:
    """Report that this node is not in sync, or that corosync does not deliver its messages."""
    status = facts.status
    wait = _wait_of(facts, "tree")
    mode = status["sync"]["mode"]
    database = status["database"]["state"]
    waited: tuple[str, ...] = () if wait is None else (_describe(wait),)
    has_ring = status["quorum"]["quorate"] and facts.corosync.state not in ("dead", "hangs")
    if has_ring and mode != "error" and (leader := status.get("invalid_leader")):
        yield Advice(
            "invalid-leader",
            f"{leader} offers an invalid /etc/pve, so writes fail: stop pmxcfs on {leader}",
            (f"this node then rejoins. On {leader} only, see {Recipe.TAKE_OTHERS_COPY}",),
            (LOGS,),
        )
        return
    if not facts.is_clustered:
        return
    if wait is not None and wait["kind"] == "backlog":
        yield Advice(
            "backlog",
            f"{wait['what']}: it has had unread messages for {format_duration(wait['waited_s'])}",
            (
                "its files are outdated, and all nodes have to wait for it after a membership "
                "change. Give it more CPU time, or stop the program that causes the write load",
            ),
            ("pmxcfs-ctl status", LOGS),
        )
    elif mode == "synced" and has_ring and (query := _wait_of(facts, "query")):
        yield Advice(
            "corosync-stalled",
            f"corosync has delivered nothing for {format_duration(query['waited_s'])}: writes "
            "block",
            (
                "this is normal for a few seconds after a node has failed. If it persists, check "
                "that both small and large packets reach the other nodes",
                *link_evidence(facts),
            ),
            (COROSYNC_LOGS, *link_checks(facts, facts.network.links)),
        )
    elif mode == "synced" and has_ring and wait and wait["waited_s"] >= WAIT_S_NORMAL:
        yield Advice("slow", "writes are slow", waited, ("corosync-cfgtool -s", COROSYNC_LOGS))
    elif mode in ("start-sync", "update"):
        sentence = "the nodes are synchronising their files: writes block"
        if facts.has_timeouts:
            sentence += ", and fail with EBUSY after 10 s"
        checks = _checks_for(wait, facts)
        if _wait_of(facts, "query"):  # corosync delivers nothing, so no node is to blame
            waited = (*waited, *link_evidence(facts))
            checks = link_checks(facts, facts.network.links)
        elif wait is None and status["sync"]["stuck"]:
            since = format_since(status["sync"]["since_s"], status)
            waited = (f"the synchronisation has been running {since}", *_suspects(facts))
            checks = _peer_checks(facts)
        yield Advice("not-synced", sentence, waited, checks or (LOGS,))
    elif mode == "start" and has_ring:
        sentence = "pmxcfs has not joined corosync's process group yet: writes block until it has"
        yield Advice("joining", sentence, waited, ("corosync-cpgtool", LOGS))
    elif mode == "leave" and database == "writable":
        sentence = "pmxcfs is leaving corosync's process group, and will rejoin automatically"
        yield Advice("leaving", sentence, waited, (LOGS,))
    elif mode == "version-error":
        sentence = "another node uses a newer protocol version: upgrade pmxcfs here to rejoin"
        yield Advice("version", sentence, (), (LOGS,), recipe=Recipe.UPGRADE)
    elif mode == "error" and database != "failed" and not status["database"]["is_final"]:
        sentence = (
            "this node could not copy or store the changes of /etc/pve, and cannot rejoin until "
            "pmxcfs is restarted"
        )
        yield Advice("out", sentence, (), (LOGS,), safe_restart(facts))


def mount_blocks(facts: Facts) -> Iterator[Advice]:
    """Report calls that do not return, unless this host's corosync or disk explains that."""
    status = facts.status
    wait = _wait_of(facts, "mount")
    if wait and status["database"]["answers"] and facts.corosync.state != "hangs":
        sentence = f"pmxcfs is running, but {wait['what']}"
        threads = f"ps -L -o tid,stat,wchan:30,comm -p {status['pid']}"
        yield Advice("hangs", sentence, _suspects(facts), (threads, *_peer_checks(facts)))


def _suspects(facts: Facts) -> tuple[str, ...]:
    if not facts.peers:
        return ()
    return (
        "this node cannot determine the cause. A single node with a hanging pmxcfs or disk "
        "blocks all others, and so does a network that drops large packets. Run pmxcfs-ctl "
        "explain on each node",
        *link_evidence(facts),
    )


def _peer_checks(facts: Facts) -> tuple[str, ...]:
    names = [each["name"] for each in facts.peers if each["in_ring"]]
    states = facts.on(names, "ps -L -o stat,wchan:30,comm -C pmxcfs")
    return (*states, *link_checks(facts, facts.network.links), LOGS)


def queue_full(facts: Facts) -> Iterator[Advice]:
    """Report that too many writes are waiting."""
    queue = facts.status.get("queue")
    if queue and queue["callers"] >= queue["callers_max"]:
        sentence = f"{queue['callers']} writes are queued: further writes fail with EBUSY"
        yield Advice("busy", sentence, (), (LOGS,))


def members_missing(facts: Facts) -> Iterator[Advice]:
    """Report nodes that do not take part, on a node that does."""
    status = facts.status
    wait = _wait_of(facts, "tree")
    if not status["quorum"]["quorate"] or not is_in_tree_group(status):
        return  # already reported as a cause
    missing = [member for member in status["members"] if problem_of(member, status)]
    if wait and wait["waited_s"] < WAIT_S_NORMAL:
        missing = [member for member in missing if not member["awaited"]]  # they are not late yet
    if _wait_of(facts, "query"):  # corosync delivers nothing, so silence says nothing of a daemon
        missing = [member for member in missing if not member["in_group"]]
    if not (names := [member["name"] for member in missing]):
        return
    details = [f"{node_label(each)}: {problem_of(each, status)}" for each in missing]
    if "2Node" in facts.corosync.flags and facts.absent_peers:
        details.append(
            "two_node is set: if that node is only cut off, it is writable too, and one side's "
            "/etc/pve will replace the other's. Change nothing until you know that the node is "
            "powered off"
        )
    present, needed, _ = vote_counts(status, facts.corosync)
    if 1 < present <= needed:
        details.append("if one more vote is lost, the cluster becomes read-only")
    sentence = f"some nodes do not take part in replication: {join_words(names)}"
    yield Advice("members-missing", sentence, tuple(details), facts.on(names, "pmxcfs-ctl status"))


def clocks_differ(facts: Facts) -> Iterator[Advice]:
    """Report clock skew between nodes, naming the node whose clock is the outlier."""
    ahead_s = {
        member["name"]: member.get("clock_ahead_s") or 0
        for member in facts.status["members"]
        if member["is_this_node"] or member.get("clock_ahead_s") is not None
    }

    def disagreements(name: str) -> int:
        return sum(abs(other - ahead_s[name]) > CLOCK_SKEW_S_MAX for other in ahead_s.values())

    if not (worst := max(map(disagreements, ahead_s), default=0)):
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
    hint = "locks, login tickets, certificates and the cluster log need synchronised clocks"
    yield Advice("clock", sentence, (hint,), facts.on(wrong, "timedatectl"))


def long_waits(facts: Facts) -> Iterator[Advice]:
    """Report waits that do not block writes."""
    wait = _wait_of(facts, "status")
    is_synced = facts.status["sync"]["mode"] == "synced"
    if is_synced and wait and wait["waited_s"] >= WAIT_S_NORMAL:
        sentence = "metrics, addresses and log entries of other nodes are missing"
        yield Advice("status-group", sentence, (_describe(wait),), (LOGS,))
    if (wait := _wait_of(facts, "fsync")) and wait["waited_s"] >= WAIT_S_NORMAL:
        callers = plural(wait["callers"], "caller")
        sentence = f"{callers} blocked in fsync, waiting for the nodes to write to disk"
        yield Advice("fsync-waits", sentence, (_describe(wait),), _checks_for(wait, facts))


def unknown_members(facts: Facts) -> Iterator[Advice]:
    """Report nodes that cannot be queried and send no metrics, or that this one has never met."""
    members = facts.status["members"]
    for member in members:
        age_s = member["metrics_age_s"] or 0
        is_asked = member["answers"] is not None
        if member["in_group"] and not is_asked and age_s >= METRICS_AGE_S_NORMAL:
            yield Advice(
                "silent",
                f"{member['name']} has sent no metrics for {format_duration(age_s)}: its pvestatd "
                "is not running, or its pmxcfs is hanging",
                ("that node runs the C daemon or another pmxcfs version, which cannot be queried",),
                facts.on([member["name"]], "systemctl status pvestatd pve-cluster"),
            )
    names = [each["name"] for each in members if not each.get("was_in_sync", True)]
    if names and facts.is_clustered and facts.is_writable:
        yield Advice(
            "not-met",
            f"{join_words(names)} may have changes that this node lacks, because this node has "
            "not yet synchronised with every node",
            ("this node's database is new or restored, or was last used by the C daemon",),
        )
