"""Diagnoses a node whose corosync could work: why it has no quorum, or may lose it."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.terminal.output import join_words, plural
from pmxcfs.tools.explain.cluster_view import format_since, node_label, vote_counts
from pmxcfs.tools.explain.corosync_findings import is_newcomer, local_obstacle, then_fail
from pmxcfs.tools.explain.facts import COROSYNC_LOGS, START_S_MAX, Facts
from pmxcfs.tools.explain.network_findings import (
    link_checks,
    link_evidence,
    resolved_names,
    silence_evidence,
)
from pmxcfs.tools.explain.replication_findings import startup_wait

_DEVICE_OBSTACLES: Final = {
    "stopped": "the service corosync-qdevice is not running on this node",
    "failed": "the service corosync-qdevice has failed on this node, or is masked or not installed",
    "taken": "its vote was taken away on this node, to force quorum",
    "": "its server is down or unreachable, or votes for other nodes",
}
_DEVICE_CHECKS: Final = ("systemctl status corosync-qdevice", "corosync-qdevice-tool -s")
_START_DEVICE: Final = "systemctl start corosync-qdevice"


def no_quorum(facts: Facts) -> Iterator[Advice]:
    """Report that this node lacks quorum, or waits for it, although its corosync could work."""
    corosync = facts.corosync
    if not facts.is_clustered or local_obstacle(facts):
        return
    if corosync.state == "hangs":
        yield Advice(
            "corosync-hangs",
            f"corosync does not answer: writes block{then_fail(facts)}",
            (
                "corosync does not answer while it is forming a membership, so check the network "
                "first",
                *link_evidence(facts),
            ),
            (COROSYNC_LOGS, *link_checks(facts, facts.suspect_links)),
        )
    elif waiting := startup_wait(facts):
        yield waiting
    elif is_newcomer(facts):
        yield _newcomer(facts)
    elif facts.status["quorum"]["quorate"]:
        return
    elif (
        corosync.age_s is not None and corosync.age_s < START_S_MAX and not corosync.has_lost_nodes
    ):
        yield Advice(
            "corosync-starts",
            f"corosync started {corosync.age_s:.0f} s ago, and is looking for the other nodes",
            ("the node becomes writable in a few seconds if corosync finds enough of them",),
            ("pmxcfs-ctl status",),
        )
    else:
        if troubles := _troubles(facts):
            sentence = "pmxcfs has no connection to corosync, and keeps trying to connect"
            yield Advice("corosync-connection", sentence, troubles, (COROSYNC_LOGS,))
        yield _too_few_votes(facts)


def _troubles(facts: Facts) -> tuple[str, ...]:
    return tuple(
        f"{each['service']}: {each['trouble']}, {format_since(each['since_s'], facts.status)}"
        for each in facts.status["corosync"]
        if each["trouble"] is not None
    )


def _newcomer(facts: Facts) -> Advice:
    newcomer = facts.status.get("newcomer")
    if not (names := newcomer["waits_for"] if newcomer else ()):
        return Advice("newcomer", "this node is about to receive the cluster's files")
    sentence = (
        "this node is new in its cluster, and is waiting to receive the files from "
        f"{join_words(names)}"
    )
    listed = {member["name"] for member in facts.status["members"]}
    if not listed.issuperset([*names, facts.status["node"]]):
        running = (
            "corosync is running with a different node list, which contains only "
            f"{join_words(sorted(listed))}"
        )
        return Advice("newcomer", sentence, (running,), choices=(Recipe.COPY_COROSYNC_FILES,))
    hint = (
        "this node becomes writable as soon as it reaches a node that has the files. If no node "
        "has them any more, see the option --anew in pmxcfs-ctl cluster create --help"
    )
    return Advice("newcomer", sentence, (hint,), facts.on(names, "pmxcfs-ctl explain"))


def _too_few_votes(facts: Facts) -> Advice:
    status = facts.status
    present, needed, total = vote_counts(status, facts.corosync)
    waits_for_all = "WaitForAll" in facts.corosync.flags and needed <= present < total
    need = "all of them, because of wait_for_all" if waits_for_all else needed
    since = f"no quorum {format_since(status['quorum']['since_s'], status)}"
    sentence = f"no quorum: this node sees {present} of {plural(total, 'vote')} and needs {need}"
    advice = Advice("no-quorum", sentence, (since,), (COROSYNC_LOGS,))
    if not status["members"]:
        hint = "corosync's node list has not been read yet: try again in a few seconds"
    elif present >= needed and not waits_for_all:
        hint = "enough votes are present: quorum is about to return"
    elif not facts.absent_peers and _lacks_device_vote(facts):
        return _with_silent_device(advice, facts)
    elif not facts.absent_peers:
        hint = "all configured nodes are present: check expected_votes in corosync.conf"
    else:
        return _with_absent_nodes(advice, facts)
    return replace(advice, details=(since, hint))


def _with_silent_device(advice: Advice, facts: Facts) -> Advice:
    """Name the quorum device as the cause: all nodes are present, and only its vote is missing."""
    sentence = f"{advice.sentence}, because the quorum device (QDevice) casts no vote"
    details = (*advice.details, _DEVICE_OBSTACLES[facts.corosync.device])
    advice = replace(advice, sentence=sentence, details=details, checks=_DEVICE_CHECKS)
    if facts.corosync.device == "stopped":
        return replace(advice, checks=(), fix=_START_DEVICE, choices=(Recipe.REMOVE_DEVICE,))
    hint = "all nodes are present, so this node becomes writable as soon as the QDevice votes"
    return replace(advice, details=(*details, hint), choices=(Recipe.REMOVE_DEVICE,))


def _with_absent_nodes(advice: Advice, facts: Facts) -> Advice:
    """Add who is missing, and the ways to get quorum back, the harmless one first."""
    names = [member["name"] for member in facts.absent_peers]
    links = [link for link in facts.network.links if facts.name_of(link.node_id) in names]
    details = [
        *advice.details,
        f"corosync does not reach {join_words([*map(node_label, facts.absent_peers)])}",
        *silence_evidence(facts),
    ]
    checks = [*link_checks(facts, links), *facts.on(names[:1], "pmxcfs-ctl status")]
    if _lacks_device_vote(facts):
        reason = _DEVICE_OBSTACLES[facts.corosync.device]
        details.append(f"the quorum device (QDevice) gives this node no vote: {reason}")
        checks += _DEVICE_CHECKS
    if facts.corosync.device == "stopped":
        return replace(advice, details=tuple(details), checks=(), fix=_START_DEVICE)
    choices = []
    if resolved_names(facts):
        choices.append(Recipe.CORRECT_NAME)
    if facts.unjoined and len(facts.peers) == 1:
        details.append(
            f"{facts.unjoined[0]} has no files in /etc/pve, which suggests an aborted join"
        )
        choices.append(Recipe.ABORTED_JOIN)
    choices.append(Recipe.MAJORITY_DEAD)
    present, needed, total = vote_counts(facts.status, facts.corosync)
    lacking = needed - present if present < needed else total - present
    details.append(
        f"the node becomes writable once it gets {plural(lacking, 'more vote')} from "
        f"{join_words(names, 'or')}: start whatever is powered off, or repair the network"
    )
    if total - present >= needed or _lacks_device_vote(facts):
        details.append("the other nodes may be working without this node")
    return replace(advice, details=tuple(details), checks=tuple(checks), choices=tuple(choices))


def _lacks_device_vote(facts: Facts) -> bool:
    corosync = facts.corosync
    return bool(facts.conf.get("has_device") and corosync.votes and not corosync.device_votes)


def aborted_join(facts: Facts) -> Iterator[Advice]:
    """Report a host that pvecm has listed, and that has not finished its join."""
    if facts.unjoined and facts.status["quorum"]["quorate"]:
        yield Advice(
            "aborted-join",
            f"corosync.conf lists {join_words(facts.unjoined)}, but the join seems unfinished",
            ("that host is offline and has no files in /etc/pve, but corosync expects its vote",),
            choices=(Recipe.ABORTED_JOIN,),
        )


def idle_device(facts: Facts) -> Iterator[Advice]:
    """Report a quorum device (QDevice) that casts no vote."""
    corosync = facts.corosync
    is_quorate = facts.status["quorum"]["quorate"]
    if not _lacks_device_vote(facts) or not is_quorate:  # without quorum it is part of the cause
        return
    present, needed, _ = vote_counts(facts.status, corosync)
    others = [member["name"] for member in facts.peers if member["in_ring"]]
    details = [_DEVICE_OBSTACLES[corosync.device]]
    if others and present - 1 < needed:
        details.insert(0, f"if {' or '.join(others)} fails, this node becomes read-only")
    sentence = "the quorum device (QDevice) is not casting a vote"
    advice = Advice("device", sentence, tuple(details), _DEVICE_CHECKS)
    if corosync.device == "taken" and not facts.peers:
        # Returning the vote to a dead device would make this node read-only.
        risk = "unless the QDevice works, a restart or reload of corosync makes this node read-only"
        yield replace(advice, details=(*details, risk), choices=(Recipe.REMOVE_DEVICE,))
    elif corosync.device == "taken":
        yield advice.leading_to(Recipe.RETURN_DEVICE_VOTE, seen=facts.seen)
    elif corosync.device == "stopped":
        yield replace(advice, fix=_START_DEVICE)
    else:
        yield replace(advice, choices=(Recipe.REMOVE_DEVICE,))
