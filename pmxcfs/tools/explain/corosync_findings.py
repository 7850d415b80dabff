"""Diagnoses corosync: why it cannot work on this host, or works apart from its cluster."""

import re
from collections.abc import Iterator
from typing import Final

from pmxcfs.core.advice import Advice, Condition, Recipe
from pmxcfs.core.control.node_report import HA_RESET_S
from pmxcfs.core.terminal.output import join_words, plural
from pmxcfs.tools.explain.cluster_view import vote_counts
from pmxcfs.tools.explain.facts import COROSYNC_LOGS, HOST_CONF, TREE_CONF, Facts
from pmxcfs.tools.system.units import NO_LIBRARY, dropped_at_boot, missing_file_advice, unmasking

LAST_LINES: Final = 3

_GET_FILES: Final = (Recipe.COPY_COROSYNC_FILES, Recipe.NEW_COROSYNC_FILES)


def split_brain(facts: Facts) -> Iterator[Advice]:
    """Report that this node accepts changes that the other nodes do not get."""
    status, conf = facts.status, facts.conf
    details: tuple[str, ...] = (
        "when this node rejoins, the side with more changes replaces the other side's files. The "
        "replaced changes can then be merged",
    )
    if facts.uses_ha:
        details = (
            "HA may have taken the other nodes' locks and started their guests here. If this "
            "node's /etc/pve replaces theirs, HA fences those nodes",
        )
    if not facts.has_history:
        loss = (
            "when this node rejoins, the side with fewer changes loses them permanently: back up "
            "both sides first"
        )
        details = (*details, loss) if facts.uses_ha else (loss,)
    if facts.is_clustered:
        present, _, expected = vote_counts(status, facts.corosync)
        total = sum(member["votes"] for member in status["members"])
        is_lowered = facts.corosync.votes and expected < total and 2 * present <= total
        if status["quorum"]["quorate"] and is_lowered:
            how = "forced"
            if facts.corosync.lowers_votes:
                how = "lowered by last_man_standing, or forced"
            choices = [Recipe.MAJORITY_DEAD, Recipe.END_FORCED_QUORUM]
            if facts.unjoined:
                details += (
                    f"{facts.unjoined[0]} has no files in /etc/pve, which suggests an aborted join",
                )
                choices.insert(0, Recipe.ABORTED_JOIN)
            yield Advice(
                "forced-quorum",
                f"quorum is {how}: corosync expects {plural(expected, 'vote')}, but the cluster "
                f"has {total}",
                (
                    *details,
                    "if the other nodes are powered off, forced quorum ends when they return or "
                    "are removed. If they are running, change nothing on this node, and do not "
                    "repair the network yet",
                ),
                choices=tuple(choices),
            )
        return
    if facts.uses_ha:  # outside of the cluster it has another id, and cannot renew its lock
        details += (
            f"if HA was active here, it resets this node {HA_RESET_S} s after the node left the "
            "cluster",
        )
    is_member = status["host_has_corosync_conf"] and not conf.get("is_sample")
    if status["forced_local"]:
        if peers := conf.get("peers"):
            sentence = f"pmxcfs runs in local mode (-l), so it is cut off from {join_words(peers)}"
            yield Advice("local", sentence, details).leading_to(
                Recipe.END_LOCAL_MODE, seen=facts.seen
            )
    elif is_member and facts.conf_versions[0] is None:
        sentence = "this node runs standalone, although its host has a corosync.conf"
        details = (
            "/etc/pve has no corosync.conf, so other nodes do not receive this node's changes",
            *details,
        )
        yield Advice("corosync-conf-missing", sentence, details).leading_to(
            Recipe.END_LOCAL_MODE, seen=facts.seen
        )
    elif is_member and conf.get("peers"):
        sentence = "this node runs standalone, because pmxcfs started without a corosync.conf"
        yield Advice("standalone", sentence, details).leading_to(
            Recipe.END_LOCAL_MODE, seen=facts.seen
        )


def former_nodes(facts: Facts) -> Iterator[Advice]:
    """Report hosts that take this node for a member, although its cluster does not list them."""
    if senders := facts.network.unlisted_senders:
        yield Advice(
            "former-nodes",
            f"corosync on {join_words(senders)} lists this node as a member, but this cluster has "
            "no such node",
            (
                "if this host was restored with --last-node, nodes of the old cluster have "
                "started. They can form a second cluster, and run the same guests on the same "
                "disks",
                "decide which side to keep, and power the other side off. Its hosts can join "
                "after you have reinstalled them",
            ),
        )


def foreign_senders(facts: Facts) -> Iterator[Advice]:
    """Report hosts outside of the cluster whose corosync keeps sending to this node."""
    network = facts.network
    if senders := [x for x in network.foreign_senders if x not in network.unlisted_senders]:
        yield Advice(
            "foreign-packets",
            f"corosync keeps receiving packets from {join_words(senders)}, but this cluster has "
            "no node with such an address",
            (
                "a removed host, or another cluster, still has this node's address in its "
                "corosync.conf. corosync discards the packets, but may log an error for each",
                "on a removed host, stop and disable corosync. In another cluster, remove the "
                "node that had this address. Do not change anything on this node",
                "if the sender is a node of this cluster, correct its address or its routes",
            ),
        )


def not_usable(facts: Facts) -> Iterator[Advice]:
    """Report that this host's corosync is stopped, or cannot be a member of the cluster."""
    if facts.is_clustered and (advice := local_obstacle(facts)):
        yield advice


def local_obstacle(facts: Facts) -> Advice | None:
    """Return what keeps this host's corosync out of the cluster, whatever the others do."""
    if facts.corosync.missing:
        return missing_file_advice("corosync", facts.corosync.missing)
    if facts.corosync.state == "dead":
        return _not_running(facts)
    if facts.corosync.is_stopped:
        return Advice(
            "corosync-hangs",
            "corosync is hanging on this node",
            (f"its process is stopped (SIGSTOP): writes block{then_fail(facts)}",),
            fix=f"kill -CONT {facts.corosync.pid}",
        )
    if facts.corosync.state == "hangs" or is_newcomer(facts):
        return None
    if facts.conf.get("other_cluster") is not None:
        return _other_cluster(facts)
    if facts.status["quorum"]["quorate"]:
        return None
    if facts.conf.get("absent_addresses"):
        return _missing_address(facts)
    return _removed(facts) if facts.is_removed else None


def then_fail(facts: Facts) -> str:
    """Return the clause that says how a blocked write ends, if it does."""
    return ", then fail with EIO" if facts.has_timeouts else ""


def _not_running(facts: Facts) -> Advice:
    conf = facts.conf
    _, host, _ = facts.conf_versions
    code = "corosync-dead"
    sentence = "corosync is not running on this node"
    log = "\n".join(line.text for line in facts.network.log[-30:]).rpartition("starting up")[2]
    if line := re.search("Killed by node.*", log):
        sentence += ": another node has killed it, as pvecm delnode does when a host is removed"
        return Advice(
            code, sentence, (line[0],), _node_lists(facts), choices=(Recipe.REMOVED_HOST,)
        )
    if line := re.search("Received config version.*Exiting", log):
        sentence += ": it has exited, because another node has a newer corosync.conf"
        hint = (
            "copy the file from a node that has this version. With any other version, corosync "
            "exits again"
        )
        checks = facts.on(facts.peer_names, f"grep config_version: {HOST_CONF}")
        advice = Advice(code, sentence, (line[0], hint), checks)
        return advice.leading_to(Recipe.COPY_COROSYNC_FILES, seen={Condition.PEER_IS_RIGHT: True})
    if facts.is_removed:
        sentence += f", and {TREE_CONF} does not list it"
        return Advice(code, sentence, (), _node_lists(facts), choices=(Recipe.REMOVED_HOST,))
    checks = facts.on(facts.peer_names, "corosync-quorumtool -s")
    if conf and host is None:
        advice = Advice(code, f"{sentence}: {HOST_CONF} is missing", (), checks)
        return advice.leading_to(*_GET_FILES, seen=facts.seen)
    if _is_cause_gone(facts, log):
        hint = "the library or host name that was missing at its last start is available now"
        fix = "systemctl reset-failed corosync && systemctl start corosync"
        return Advice(code, sentence, (hint,), (COROSYNC_LOGS,), fix)
    # Which values corosync accepts depends on its build, so our own check can miss a line.
    # An error before the last two lines of the log comes from a reload, which corosync survived.
    errors = re.findall(r"parser? error(?: in config)?: (.*)", "\n".join(log.split("\n")[-2:]))
    flaw = conf.get("host_flaw")
    if errors and not flaw:
        flaw = f'at its last start it logged "{errors[-1]}"'
    if reason := flaw or conf.get("lack"):
        advice = Advice(code, sentence, (f"corosync cannot use {HOST_CONF}: {reason}",), checks)
        if conf.get("lack") and not facts.has_key:
            return advice.leading_to(*_GET_FILES, seen=facts.seen)
        return advice.leading_to(Recipe.COPY_COROSYNC_FILES, Recipe.EDIT_HOST_CONF, seen=facts.seen)
    if masked := unmasking(Advice(code, sentence), "corosync", facts.corosync.unit_file):
        return masked
    if facts.corosync.cycle:
        return dropped_at_boot(Advice(code, sentence), "corosync", facts.corosync.cycle)
    last_words = log.strip().splitlines()[-LAST_LINES:]
    if facts.corosync.has_failed or "exiting with status" in "".join(last_words[-1:]):
        hint = (
            "corosync will fail in the same way until you remove the cause. Start it again "
            "afterwards"
        )
        sentence += ": it has exited with an error"
        return Advice(code, sentence, (*last_words, hint), (COROSYNC_LOGS, "df -h /var/lib /run"))
    return Advice(
        code,
        f"{sentence}, so the node is cut off from its cluster",
        ("pmxcfs rejoins automatically within seconds once corosync works",),
        (COROSYNC_LOGS,),
        fix="systemctl start corosync",
    )


def _is_cause_gone(facts: Facts, log: str) -> bool:
    """Whether corosync's last start has failed for want of a library or a name that exists now."""
    last_words = "\n".join(log.splitlines()[-2:])
    if name := re.search("failed to parse node address '(.*)'", last_words):
        return bool(facts.network.resolved.get(name[1]))
    return bool(re.search(NO_LIBRARY, last_words)) and not facts.corosync.missing


def _other_cluster(facts: Facts) -> Advice:
    """Explain a corosync that was started with another file, such as Debian's sample."""
    conf = facts.conf
    owner = f'the cluster "{name}"' if (name := conf.get("tree_cluster")) else "another cluster"
    details = ["the node stays read-only, because the other nodes would not receive its changes"]
    if facts.is_writable:
        details = [
            "do not change any files on this node: the other nodes do not receive its changes"
        ]
    if not (is_listed := conf.get("lists_this_host", True)):
        details.append(f"{TREE_CONF} does not list this host, either by name or by address")
    if lack := conf.get("lack"):
        details.append(lack)
    return Advice(
        "other-cluster",
        f'corosync runs the cluster "{conf["other_cluster"]}", but the files of this node belong '
        f"to {owner}",
        tuple(details),
        () if is_listed else (f"grep -E 'name:|_addr:' {TREE_CONF}",),
    ).leading_to(*(_GET_FILES if is_listed else [Recipe.REMOVED_HOST]), seen=facts.seen)


def _missing_address(facts: Facts) -> Advice:
    return Advice(
        "other-address",
        f"corosync.conf lists {join_words(facts.conf['absent_addresses'])} for this node, but no "
        "interface here has that address",
        (
            "corosync cannot use that link. Restore the address in /etc/network/interfaces. New "
            "hardware or a new kernel may have renamed its interface",
        ),
        ("ip -brief address",),
        choices=(Recipe.NEW_ADDRESS,),
    )


def _removed(facts: Facts) -> Advice:
    tree, host, _ = facts.conf_versions
    is_on_host = any(each.node_id == facts.status["node_id"] for each in facts.network.hosts)
    if is_on_host and (host or 0) > (tree or 0):
        sentence = f"{HOST_CONF} lists this host again, but corosync has not been restarted"
        return Advice("not-in-the-cluster", sentence, choices=(Recipe.COPY_COROSYNC_FILES,))
    return Advice(
        "not-in-the-cluster",
        f"this host was removed in version {tree} of corosync.conf, the latest version that it "
        "has received",
        (
            "this host cannot tell whether it has been added again since then: check another "
            "node's corosync.conf",
        ),
        _node_lists(facts),
        choices=(Recipe.REMOVED_HOST,),
    )


def _node_lists(facts: Facts) -> tuple[str, ...]:
    return facts.on(facts.peer_names[:1], f"grep -e name: -e config_version: {HOST_CONF}")


def is_newcomer(facts: Facts) -> bool:
    """Whether this node waits for the files of a cluster that it has just joined."""
    status = facts.status
    has_ring = any(member["in_ring"] for member in status["members"])
    return status.get("newcomer") is not None and has_ring and not status["quorum"]["quorate"]


def missing_address(facts: Facts) -> Iterator[Advice]:
    """Report that a node with quorum lacks the address that its corosync uses on one link."""
    running = {each for host in facts.network.running_hosts for each in host.addresses}
    absent = facts.conf.get("absent_addresses")
    if facts.status["quorum"]["quorate"] and absent and (not running or running & {*absent}):
        yield _missing_address(facts)
