"""Diagnoses corosync: why a node has no quorum, or may lose it."""

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace

from pmxcfs.admin.node_report import MemberReport, NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import CorosyncState
from pmxcfs.tools.diagnosis.conf_findings import (
    EDIT,
    HOST_CONF,
    LOGS,
    TREE_CONF,
    authkey_commands,
    conf_versions,
)
from pmxcfs.tools.diagnosis.network import START_S_MAX, Network
from pmxcfs.tools.output import join_words, plural
from pmxcfs.tools.status.cluster_view import (
    UNREACHABLE,
    addresses_of,
    conf_of,
    format_since,
    is_only_invited,
    is_removed,
    node_label,
    quote_argument,
    ssh_command,
    vote_counts,
)


def corosync_causes(
    status: NodeReport, corosync: CorosyncState, network: Network
) -> Iterator[Advice]:
    """Yield the reasons why this node has no quorum, starting with the root cause."""
    if status["mode"] != "cluster":
        return
    troubles = [
        f"{each['service']}: {each['trouble']}, {format_since(each['since_s'], status)}"
        for each in status["corosync"]
        if each["trouble"] is not None
    ]
    is_cut_off = not status["quorum"]["quorate"]
    if corosync.state == "dead":
        yield _with_exit_reason(_corosync_down_advice(status, troubles), status, network)
    elif corosync.state == "hangs":
        yield _corosync_hanging_advice(corosync, troubles, network)
    elif is_cut_off and (newcomer := _check_newcomer(status)) is not None:
        yield newcomer
    elif conf_of(status).get("other_cluster") is not None:
        yield _other_cluster_advice(status)
    elif is_cut_off and (addresses := conf_of(status).get("absent_addresses")):
        yield _missing_address_advice(addresses, status, network)
    elif is_cut_off and is_removed(status):
        yield _removed_node_advice(status)
    elif is_cut_off and corosync.age_s is not None and corosync.age_s < START_S_MAX:
        yield Unclassified(
            "corosync-starts",
            f"corosync started {corosync.age_s:.0f} s ago, and is looking for the other nodes",
            (
                "this takes a few seconds; the node becomes writable if corosync finds enough "
                "nodes for quorum",
            ),
            ("pmxcfs-ctl status   # check again in a few seconds", LOGS),
        )
    elif is_cut_off:
        if troubles:
            yield Unclassified(
                "corosync-connection",
                "pmxcfs has no connection to corosync, and keeps trying to connect",
                tuple(troubles),
                ("systemctl status corosync", LOGS),
            )
        yield _no_quorum_advice(status, corosync)


def _check_newcomer(status: NodeReport) -> Advice | None:
    """Explain that a newly joined node is read-only until it has received the cluster's files.

    Returns None if the node is not new, or if corosync reports no members.
    """
    newcomer = status.get("newcomer")
    if newcomer is None or not any(member["in_ring"] for member in status["members"]):
        return None
    names = [str(name) for name in newcomer["waits_for"]]
    listed_names = {member["name"] for member in status["members"]}
    if not names:
        return Unclassified("newcomer", "this node is about to receive the cluster's files", (), ())
    is_outdated = not listed_names.issuperset([*names, str(status["node"])])
    running = [
        "corosync is running with a configuration that differs from the cluster's: its node list "
        f"has only {join_words(sorted(listed_names))}"
    ]
    return Unclassified(
        "newcomer",
        f"this node is new in its cluster, and waits for the files of {join_words(names)}",
        (
            *(running if is_outdated else []),
            "this node becomes writable as soon as it reaches a node that has the cluster's files",
        ),
        (
            *(["systemctl restart corosync"] if is_outdated else []),
            *(f"ssh {shlex.quote(name)} pmxcfs-ctl status" for name in names),
            "pmxcfs-ctl cluster create --anew   # only if no node has the cluster's files any more",
        ),
    )


def _other_cluster_advice(status: NodeReport) -> Advice:
    """Explain that the running corosync belongs to a different cluster than this node's files.

    This happens, for example, if corosync was started with Debian's sample configuration.
    """
    conf = conf_of(status)
    details = ["the node stays read-only, because the other nodes would not get its changes"]
    commands = [*authkey_commands(status), "systemctl restart corosync"]
    if not conf.get("lists_this_host", True):
        details.append(f"{TREE_CONF} does not list this host, either by name or by address")
        commands = [
            f"grep -E 'name:|_addr:' {TREE_CONF}",
            "hostnamectl set-hostname NAME   # use a node name from corosync.conf, and give this "
            "host that node's address",
            "systemctl restart pve-cluster corosync",
            "pmxcfs-ctl cluster leave   # or to keep /etc/pve and run without a cluster",
        ]
    name = conf.get("tree_cluster")
    owner = f'the cluster "{name}"' if name else "another cluster"
    return Unclassified(
        "other-cluster",
        f'corosync runs the cluster "{conf["other_cluster"]}", but the files of this node belong '
        f"to {owner}",
        (*details, *filter(None, [conf.get("lack")])),
        tuple(commands),
    )


def _other_members(status: NodeReport) -> list[MemberReport]:
    members = status["members"]
    return [each for each in members if not each["is_this_node"] and not is_only_invited(each)]


def _corosync_down_advice(status: NodeReport, troubles: list[str]) -> Advice:
    conf = conf_of(status)
    flaw = conf.get("host_flaw") or conf.get("lack")
    is_missing = "host_config_version" in conf and conf["host_config_version"] is None
    broken = [f"corosync cannot use {HOST_CONF}: {flaw}"] if flaw else []
    tree, host, _ = conf_versions(status)
    is_tree_conf_valid = tree and not conf.get("tree_flaw") and not conf.get("lack")
    edit_command = f"{EDIT} --local   # tests the file with corosync, and lets you correct it"
    if is_missing and tree and not conf.get("tree_flaw"):
        copy = f"install -D -m 644 {TREE_CONF} {HOST_CONF}"
        commands = [copy, *authkey_commands(status), "systemctl start corosync"]
    elif not flaw:
        commands = [
            LOGS,
            "systemctl start corosync",
            *(
                f"scp {quote_argument(other['name'])}:{HOST_CONF} {HOST_CONF} && systemctl "
                "restart corosync   # only if corosync is running on that node, and this node's "
                "log mentions another config version"
                for other in _other_members(status)[:1]
            ),
            edit_command,
        ]
    elif key_commands := authkey_commands(status):
        commands = [*key_commands, "systemctl start corosync"]
    elif is_tree_conf_valid and (tree != host or conf.get("differences")):
        commands = [f"cp {TREE_CONF} {HOST_CONF}", "systemctl start corosync"]
    else:
        commands = [edit_command]
    return Unclassified(
        "corosync-dead",
        "corosync is not running on this node, so the node is cut off from its cluster"
        + f": {HOST_CONF} is missing" * is_missing,
        (*broken, *troubles, "pmxcfs rejoins by itself within a second once corosync works"),
        tuple(commands),
    )


def _with_exit_reason(advice: Advice, status: NodeReport, network: Network) -> Advice:
    """Add why corosync has exited, if the log of its last run says so."""
    log = "\n".join(network.last_lines).rpartition("starting up")[2]
    peers = [each["name"] for each in _other_members(status)] or conf_of(status).get("peers")
    if peers and (line := re.search("Killed by node.*", log)):
        reason = "another node has killed it, as pvecm delnode does when a host is removed"
        start = "systemctl start corosync   # otherwise"
        commands = (*removal_commands(status, peers[0]), start)
    elif peers and (line := re.search("Received config version.*Exiting", log)):
        reason = "it has exited, because another node has a newer corosync.conf"
        peer = quote_argument(peers[0])
        commands = (
            *(f"ssh {quote_argument(each)} grep config_version {HOST_CONF}" for each in peers),
            f"scp {peer}:{HOST_CONF} {HOST_CONF} && systemctl start corosync   # or from another "
            "node, if its version is higher",
        )
    else:
        return advice
    sentence = f"corosync is not running on this node: {reason}"
    return replace(advice, sentence=sentence, details=(line[0], *advice.details), checks=commands)


def _corosync_hanging_advice(
    corosync: CorosyncState, troubles: list[str], network: Network
) -> Advice:
    if network.is_struggling or network.congestion:
        return Unclassified(
            "corosync-hangs",
            "corosync does not answer, probably because it cannot complete a new membership",
            ("packets are being lost: check the network before you restart anything", *troubles),
            (LOGS, "ip -s link"),
        )
    details = ["corosync is running, but does not answer: writes block, then fail with EIO"]
    details += ["its process is stopped (SIGSTOP)"] if corosync.is_stopped else []
    commands = [f"kill -CONT {corosync.pid}"] if corosync.is_stopped else []
    return Unclassified(
        "corosync-hangs",
        "corosync is hanging on this node",
        (*details, *troubles),
        (*commands, LOGS, "systemctl restart corosync"),
    )


def _missing_address_advice(
    addresses: Sequence[str], status: NodeReport, network: Network
) -> Advice:
    """Explain that this node is isolated because no local interface has its corosync address.

    ``addresses`` are the missing addresses, which corosync.conf lists for this node.
    """
    return Unclassified(
        "other-address",
        f"corosync.conf lists {join_words(addresses)} for this node, but no interface here has "
        "that address",
        (
            "without it, corosync cannot use that link",
            "to keep this host's new address, put it into corosync.conf on a writable node; if no "
            "node is writable, run this on this host: pmxcfs-ctl cluster edit --local",
        ),
        (
            "ip -brief address",
            *(f"ip address add {network.place_of(each)}   # to restore it" for each in addresses),
            "systemctl restart corosync",
            *(
                f"ssh -t {quote_argument(other['name'])} {EDIT}   # or configure the new address"
                for other in _other_members(status)[:1]
            ),
            f"{EDIT} --local   # or configure the new address locally, if no node is writable",
        ),
    )


def _removed_node_advice(status: NodeReport) -> Advice:
    others = [member["name"] for member in _other_members(status)]
    return Unclassified(
        "not-in-the-cluster",
        "this host has been removed from the cluster's corosync.conf",
        (f"the cluster now consists of {join_words(others)}",) if others else (),
        (
            f"cat {TREE_CONF}",
            *(ssh_command(each, "pmxcfs-ctl status") for each in _other_members(status)[:1]),
            *(
                f"ssh -t {peer} pmxcfs-ctl undo {TREE_CONF} && scp {peer}:{TREE_CONF} {HOST_CONF} "
                "&& systemctl restart corosync   # if that was a mistake"
                for peer in map(quote_argument, others[:1])
            ),
            "pmxcfs-ctl cluster leave   # or to run this host standalone",
        ),
    )


def _no_quorum_advice(status: NodeReport, corosync: CorosyncState) -> Advice:
    known = bool(status["members"])
    present, needed, total = vote_counts(status, corosync)
    absent = [member for member in _other_members(status) if not member["in_ring"]]
    details = [f"no quorum {format_since(status['quorum']['since_s'], status)}"]
    details += [f"{node_label(member)}: {UNREACHABLE}" for member in absent]
    details.append(_quorum_remedy(present, needed, absent) if known else _NO_NODE_LIST)
    commands = [
        "corosync-cfgtool -s",
        *(
            f"ping -c 3 {quote_argument(each)}"
            for member in absent
            for each in addresses_of(member)
        ),
        *(ssh_command(member, "pmxcfs-ctl status") for member in absent),
    ]
    if absent:
        checks = (
            "if ping fails, check power, cables and switches; otherwise check that corosync runs "
            "there, and that UDP ports 5405 to 5412 are open"
        )
        details.insert(-1, checks)
    cut_off_s = status["now_s"] - (status["quorum"]["since_s"] or status["started_s"])
    if absent and corosync.age_s is not None and corosync.age_s < cut_off_s + 5:
        details.insert(-1, "this corosync has never had quorum: was the host removed while off?")
        commands += removal_commands(status, absent[0]["name"])
    if absent and sum(member["votes"] for member in absent) >= needed:
        details.append(
            "the other nodes may be working without this node: do not force quorum here "
            f"(corosync-quorumtool -e {max(1, present)}) unless all of them are switched off or "
            "permanently lost"
        )
    elif absent:
        commands.append(
            f"corosync-quorumtool -e {max(1, present)}   # only if "
            f"{join_words([str(member['name']) for member in absent])} cannot come back: "
            "otherwise you risk a split brain and lost changes"
        )
    return Unclassified(
        "no-quorum",
        f"no quorum: this node sees {present} of {plural(total, 'vote')} and needs {needed}",
        tuple(details),
        tuple(commands),
    )


def removal_commands(status: NodeReport, peer: str) -> list[str]:
    """Return the commands that ask a peer whether this host was removed, and then separate it."""
    count = f"ssh {quote_argument(peer)} grep -cw {quote_argument(status['node'])} {HOST_CONF}"
    return [
        f"{count}   # 0 means that this host was removed",
        f"{count} | grep -qx 0 && pmxcfs-ctl cluster leave   # only if this host was removed",
    ]


_NO_NODE_LIST = "corosync's node list has not been read yet: try again in a few seconds"


def _quorum_remedy(present: int, needed: int, absent: list[MemberReport]) -> str:
    """Return a sentence that says which nodes are needed to regain quorum."""
    lacking = needed - present
    if lacking <= 0:
        return "enough votes are present: quorum is about to return, or wait_for_all is set"
    if not absent:
        return "all configured nodes are present: check expected_votes in corosync.conf"
    names = [member["name"] for member in absent]
    if sum(member["votes"] for member in absent) == lacking:
        return f"the node becomes writable when it reaches {join_words(names)} again"
    votes_wanted = plural(lacking, "more vote")
    return f"the node becomes writable once it gets {votes_wanted} from {join_words(names, 'or')}"


def corosync_concerns(
    status: NodeReport, corosync: CorosyncState, network: Network
) -> Iterator[Advice]:
    """Yield warnings about the quorum device (QDevice) and this node's addresses."""
    yield from _check_qdevice(status, corosync)
    conf = conf_of(status)
    if (
        status["quorum"]["quorate"]
        and conf.get("absent_addresses")
        and not network.changed_addresses
    ):
        yield _missing_address_advice(conf["absent_addresses"], status, network)


def _check_qdevice(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    if not conf_of(status).get("has_device") or corosync.votes is None or corosync.device_votes:
        return
    present, needed, _ = vote_counts(status, corosync)
    others = [member["name"] for member in _other_members(status) if member["in_ring"]]
    details = ["corosync-qdevice is not running on this node, or cannot reach its server"]
    if status["quorum"]["quorate"] and others and present - 1 < needed:
        details.insert(0, f"if {' or '.join(others)} fails, this node becomes read-only")
    yield Unclassified(
        "device",
        "the quorum device (QDevice) is not casting a vote",
        tuple(details),
        (
            "systemctl status corosync-qdevice",
            "corosync-qdevice-tool -s",
            "systemctl enable --now corosync-qdevice",
        ),
    )
