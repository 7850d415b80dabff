"""Diagnoses corosync: why a node has no quorum, and what is wrong with corosync.conf."""

import re
import shlex
from collections.abc import Iterator, Sequence

from pmxcfs.admin.node_report import ConfReport, MemberReport, NodeReport, RefusedConf
from pmxcfs.advice import Advice
from pmxcfs.cli.ctl.client import CorosyncState
from pmxcfs.cli.ctl.cluster_view import (
    UNREACHABLE,
    addresses_of,
    format_since,
    is_only_invited,
    node_label,
    quote_argument,
    ssh_command,
    vote_counts,
)
from pmxcfs.cli.output import format_duration, join_words, plural

EDIT = "pmxcfs-ctl cluster edit"
HOST_CONF, TREE_CONF = "/etc/corosync/corosync.conf", "/etc/pve/corosync.conf"
KEY = "/etc/corosync/authkey"
LOGS = "journalctl -u corosync -n 50"

START_S_MAX = 15.0
"""The grace period after corosync's start, in which it is still discovering other nodes."""


# Causes: why writes are refused or blocked.


def corosync_causes(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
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
        yield _corosync_down_advice(status, troubles)
    elif corosync.state == "hangs":
        yield _corosync_hanging_advice(corosync, troubles)
    elif is_cut_off and (newcomer := _check_newcomer(status)) is not None:
        yield newcomer
    elif _conf(status).get("other_cluster") is not None:
        yield _other_cluster_advice(status)
    elif is_cut_off and (addresses := _conf(status).get("absent_addresses")):
        yield _missing_address_advice(addresses, status)
    elif is_cut_off and _is_removed(status):
        yield _removed_node_advice(status)
    elif is_cut_off and corosync.age_s is not None and corosync.age_s < START_S_MAX:
        yield Advice(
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
            yield Advice(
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
        return Advice("newcomer", "this node is about to receive the cluster's files", (), ())
    is_outdated = not listed_names.issuperset([*names, str(status["node"])])
    running = [
        "corosync is running with a configuration that differs from the cluster's: its node list "
        f"has only {join_words(sorted(listed_names))}"
    ]
    return Advice(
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
    conf = _conf(status)
    details = ["the node stays read-only, because the other nodes would not get its changes"]
    commands = [*_authkey_commands(status), "systemctl restart corosync"]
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
    return Advice(
        "other-cluster",
        f'corosync runs the cluster "{conf["other_cluster"]}", but the files of this node belong '
        f"to {owner}",
        (*details, *filter(None, [conf.get("lack")])),
        tuple(commands),
    )


def _authkey_commands(status: NodeReport) -> list[str]:
    """Return the commands that install corosync's authkey on this host, if it is missing."""
    if f"no key in {KEY}" not in (_conf(status).get("lack") or ""):
        return []
    peers = _conf(status).get("peers", ())
    copying = [
        f"scp {quote_argument(name)}:{KEY} {KEY}   # if {name} still exists" for name in peers[:1]
    ]
    return [*copying, "corosync-keygen   # only if no other node exists"]


def _conf(status: NodeReport) -> ConfReport:
    """Return the ``corosync_conf`` section of the daemon's status report.

    The result is empty if the daemon is an older release that does not report this section.
    """
    return status.get("corosync_conf", {})


def _other_members(status: NodeReport) -> list[MemberReport]:
    members = status["members"]
    return [each for each in members if not each["is_this_node"] and not is_only_invited(each)]


def _corosync_down_advice(status: NodeReport, troubles: list[str]) -> Advice:
    conf = _conf(status)
    flaw = conf.get("host_flaw") or conf.get("lack")
    broken = [f"corosync cannot use {HOST_CONF}: {flaw}"] if flaw else []
    tree, host, _ = _versions(status)
    is_tree_conf_valid = tree and not conf.get("tree_flaw") and not conf.get("lack")
    edit_command = f"{EDIT} --local   # tests the file with corosync, and lets you correct it"
    if not flaw:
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
    elif key_commands := _authkey_commands(status):
        commands = [*key_commands, "systemctl start corosync"]
    elif is_tree_conf_valid and (tree != host or conf.get("differences")):
        commands = [f"cp {TREE_CONF} {HOST_CONF}", "systemctl start corosync"]
    else:
        commands = [edit_command]
    return Advice(
        "corosync-dead",
        "corosync is not running on this node, so the node is cut off from its cluster",
        (*broken, *troubles, "pmxcfs rejoins by itself within a second once corosync works"),
        tuple(commands),
    )


def _corosync_hanging_advice(corosync: CorosyncState, troubles: list[str]) -> Advice:
    details = ["corosync is running, but does not answer: writes block, then fail with EIO"]
    details += ["its process is stopped (SIGSTOP)"] if corosync.is_stopped else []
    commands = [f"kill -CONT {corosync.pid}"] if corosync.is_stopped else []
    return Advice(
        "corosync-hangs",
        "corosync is hanging on this node",
        (*details, *troubles),
        (*commands, LOGS, "systemctl restart corosync"),
    )


def _missing_address_advice(addresses: Sequence[str], status: NodeReport) -> Advice:
    """Explain that this node is isolated because no local interface has its corosync address.

    ``addresses`` are the missing addresses, which corosync.conf lists for this node.
    """
    old = addresses[0]
    return Advice(
        "other-address",
        f"corosync.conf lists {join_words(addresses)} for this node, but no interface here has "
        "that address",
        (
            "without its address, corosync cannot reach the other nodes, which may be working "
            "without this node",
            "to keep this host's new address, put it into corosync.conf on a writable node; if no "
            "node is writable, run this on this host: pmxcfs-ctl cluster edit --local",
        ),
        (
            "ip -brief address",
            f"ip address add {quote_argument(old)}/PREFIX dev INTERFACE   # restores the old "
            "address",
            "systemctl restart corosync",
            *(
                f"ssh -t {quote_argument(other['name'])} {EDIT}   # or configure the new address"
                for other in _other_members(status)[:1]
            ),
            f"{EDIT} --local   # or configure the new address locally, if no node is writable",
        ),
    )


def _is_removed(status: NodeReport) -> bool:
    known = [member["node_id"] for member in status["members"]]
    is_listed = _conf(status).get("lists_this_host", True)
    return not is_listed or bool(known and status["node_id"] not in (None, *known))


def _removed_node_advice(status: NodeReport) -> Advice:
    others = [member["name"] for member in _other_members(status)]
    return Advice(
        "not-in-the-cluster",
        "this host has been removed from the cluster's corosync.conf",
        (f"the cluster now consists of {join_words(others)}",) if others else (),
        (
            f"cat {TREE_CONF}",
            *(ssh_command(each, "pmxcfs-ctl status") for each in _other_members(status)[:1]),
            "pmxcfs-ctl cluster leave   # to run this host standalone",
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
        count = ssh_command(absent[0], f"grep -cw {quote_argument(status['node'])} {HOST_CONF}")
        commands += [
            f"{count}   # 0 means that this host was removed",
            f"{count} | grep -qx 0 && pmxcfs-ctl cluster leave   # only if this host was removed",
        ]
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
    return Advice(
        "no-quorum",
        f"no quorum: this node sees {present} of {plural(total, 'vote')} and needs {needed}",
        tuple(details),
        tuple(commands),
    )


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


# Concerns: problems of a node that is still writable.


def corosync_concerns(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Yield warnings about corosync's configuration and about the quorum device (QDevice)."""
    yield from _check_qdevice(status, corosync)
    conf = _conf(status)
    tree, host, used = _versions(status)
    if status["quorum"]["quorate"] and conf.get("absent_addresses"):
        yield _missing_address_advice(conf["absent_addresses"], status)
    if _is_removed(status) or conf.get("other_cluster") is not None:
        return  # already reported as a cause
    if conf.get("doubts") and not conf.get("tree_flaw"):
        yield Advice(
            "corosync-conf-doubtful",
            "corosync.conf probably contains a mistake",
            tuple(conf["doubts"]),
            (EDIT,),
        )
    if tree is None:
        is_expected = status["forced_local"] or conf.get("is_sample")
        if status["host_has_corosync_conf"] and not is_expected:
            yield _missing_conf_advice(status)
    elif conf.get("is_sample"):
        if conf.get("tree_cluster") is None:  # else cluster mode will replace the sample
            yield _sample_conf_advice()
    elif conf.get("tree_flaw") or not tree:
        yield _invalid_conf_advice(status)
    elif conf.get("lack") and corosync.state == "dead":
        return  # already reported as a cause
    elif conf.get("lack"):
        yield Advice(
            "corosync-conf-lack",
            f"this host cannot use the cluster's corosync.conf: {conf['lack']}",
            (
                "once the problem on this host is fixed, pmxcfs copies corosync.conf to "
                "/etc/corosync within seconds",
            ),
            (*_authkey_commands(status), f"{EDIT}   # or to change the configuration"),
        )
    elif host and host > tree:
        yield _newer_host_conf_advice(status)
    elif host and (tree != host or used not in (None, tree)):
        if used is not None and corosync.state != "dead":  # else corosync reads the file at startup
            yield _refused_reload_advice(tree, host, used)
    elif conf.get("differences"):
        yield _edited_host_conf_advice(status)
    elif corosync.awaits_restart:
        yield Advice(
            "corosync-conf",
            f"corosync has to be restarted: it reads {join_words(corosync.awaits_restart)} only "
            "at startup",
            ("nodes may be read-only until corosync has restarted on all of them",),
            ("systemctl restart corosync   # on all nodes",),
        )
    elif conf.get("host_flaw") and corosync.state == "works":
        yield Advice(
            "corosync-conf-doubtful",
            f"corosync is running, but an error in {HOST_CONF} would break it at its next restart",
            (str(conf["host_flaw"]),),
            (EDIT,),
        )


def _versions(status: NodeReport) -> tuple[int | None, int | None, int | None]:
    """Return the config_version in /etc/pve, in /etc/corosync, and in the running corosync."""
    cluster = status["cluster"]
    known = status.get("corosync_conf") or cluster
    if known is None:
        return None, None, None
    used = None if cluster is None else cluster["config_version"]
    return known["tree_config_version"], known["host_config_version"], used


def _check_qdevice(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    if not _conf(status).get("has_device") or corosync.votes is None or corosync.device_votes:
        return
    present, needed, _ = vote_counts(status, corosync)
    others = [member["name"] for member in _other_members(status) if member["in_ring"]]
    details = ["corosync-qdevice is not running on this node, or cannot reach its server"]
    if status["quorum"]["quorate"] and others and present - 1 < needed:
        details.insert(0, f"if {' or '.join(others)} fails, this node becomes read-only")
    yield Advice(
        "device",
        "the quorum device (QDevice) is not casting a vote",
        tuple(details),
        (
            "systemctl status corosync-qdevice",
            "corosync-qdevice-tool -s",
            "systemctl enable --now corosync-qdevice",
        ),
    )


def _invalid_conf_advice(status: NodeReport) -> Advice:
    """Report that /etc/pve/corosync.conf is invalid, and so was not installed on the hosts."""
    conf = _conf(status)
    flaw = conf.get("tree_flaw") or "it has no config_version"
    is_host_conf_valid = conf.get("host_config_version") and not conf.get("host_flaw")
    restoring = (
        [f"cp {HOST_CONF} {TREE_CONF}   # restores the file that the hosts use"]
        if is_host_conf_valid
        else []
    )
    return Advice(
        "corosync-conf-refused",
        f"corosync.conf in /etc/pve is not used: {flaw}",
        (f"the hosts keep their own {HOST_CONF} until the file in /etc/pve is corrected",),
        (*restoring, EDIT),
    )


def _newer_host_conf_advice(status: NodeReport) -> Advice:
    tree, host, used = _versions(status)
    return Advice(
        "corosync-conf",
        f"this host has a newer corosync.conf than the cluster: version {host} in /etc/corosync, "
        f"but version {tree} in /etc/pve",
        (
            *([] if used is None else [f"corosync uses version {used}"]),
            *_conf(status).get("differences", ()),
            "copy the newer corosync.conf to /etc/pve; pmxcfs then distributes it to all hosts",
        ),
        (f"cp {HOST_CONF} {TREE_CONF}",),
    )


def _refused_reload_advice(tree: int, host: int, used: int) -> Advice:
    return Advice(
        "corosync-conf",
        "corosync is not using the current corosync.conf",
        (
            f"config_version is {tree} in /etc/pve, {host} in /etc/corosync, and {used} in the "
            "running corosync",
            "corosync cannot reload some changes, such as a new address for a link in use: they "
            "need a restart of corosync on all nodes",
        ),
        (
            "corosync-cfgtool -R",
            f"{LOGS}   # shows why, if the reload fails",
            "systemctl restart corosync   # only if the log asks for it. Restart one node at a "
            "time",
        ),
    )


def _edited_host_conf_advice(status: NodeReport) -> Advice:
    return Advice(
        "corosync-conf-edited",
        f"{HOST_CONF} was edited on this host, and differs from the cluster's",
        (
            *_conf(status)["differences"],
            "at its next start pmxcfs overwrites the edited file, and keeps a backup in the same "
            "directory",
        ),
        (
            f"{EDIT}   # to make the change for all nodes",
            f"cp {TREE_CONF} {HOST_CONF}   # or to undo the local edit",
        ),
    )


def _sample_conf_advice() -> Advice:
    return Advice(
        "sample",
        "corosync has Debian's sample configuration: this host is not in a cluster",
        (
            "the sample configuration gives this host the address 127.0.0.1, so no other host can "
            "join",
        ),
        (
            "pmxcfs-ctl cluster create NAME",
            "pmxcfs-ctl cluster join --help   # or to join a cluster",
        ),
    )


def _missing_conf_advice(status: NodeReport) -> Advice:
    """Report that /etc/pve/corosync.conf is missing, although /etc/corosync has a corosync.conf.

    As a result, pmxcfs either runs standalone already, or will do so after its next restart.
    """
    restore = f"cp {HOST_CONF} {TREE_CONF}"
    if status["mode"] == "cluster":
        return Advice(
            "corosync-conf-missing",
            "there is no corosync.conf in /etc/pve",
            (
                "after a restart of pmxcfs this node would run standalone, without the other "
                "nodes' changes",
            ),
            (restore,),
        )
    return Advice(
        "corosync-conf-missing",
        "this node runs standalone, although its host has a corosync.conf",
        (
            "/etc/pve has no corosync.conf, so other nodes do not get this node's changes",
            "when this node rejoins the cluster, the version of /etc/pve with more changes wins; "
            "the other version is saved in the database's directory",
        ),
        (
            f"{restore}   # if the node belongs to a cluster",
            "systemctl restart pve-cluster",
            f"rm {HOST_CONF}   # if the node no longer belongs to a cluster",
        ),
    )


# Notices: information that does not indicate a fault.


def _foreign_conf_advice(refused: RefusedConf, status: NodeReport) -> Advice:
    """Report that the daemon rejected a corosync.conf because it belongs to another cluster."""
    ago = format_duration(status["now_s"] - refused["time_s"])
    me = quote_argument(status["node"])
    return Advice(
        "corosync-conf-not-taken",
        f"the corosync.conf of another cluster was refused {ago} ago",
        tuple(str(each["sentence"]) for each in refused["problems"]),
        (
            f"ssh MEMBER pmxcfs-ctl cluster invite {me} ADDRESS | pmxcfs-ctl cluster join",
            "pmxcfs-ctl cluster create NAME   # to create a new cluster with the files of this "
            "host",
        ),
    )


def corosync_conf_notices(status: NodeReport) -> Iterator[Advice]:
    """Yield informational findings about corosync.conf.

    They cover a rejected or overwritten file, lines that corosync ignores, risky timeouts, and
    invited hosts that have not joined yet.
    """
    conf = _conf(status)
    if conf.get("is_sample") and conf.get("tree_config_version") is None:
        yield _sample_conf_advice()
    refused = conf.get("refused")
    if refused and refused.get("is_anothers"):
        yield _foreign_conf_advice(refused, status)
    elif refused:
        temporary = quote_argument(f"/etc/pve/{refused['draft']}")
        found = [
            f"{'' if each['line'] is None else 'line {line}: '.format(**each)}"
            f"{each['sentence']}; {each['remedy']}"
            for each in refused["problems"]
        ]
        is_there = refused.get("has_draft", True)
        yield Advice(
            "corosync-conf-not-taken",
            "a new corosync.conf was refused "
            f"{format_duration(status['now_s'] - refused['time_s'])} ago, because corosync would "
            "fail with it",
            tuple(found),
            (f"editor {temporary}", f"{EDIT} --file {temporary}") if is_there else (EDIT,),
        )
    if conf.get("ignored") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has lines that corosync ignores"
        yield Advice("corosync-conf-ignored", sentence, tuple(conf["ignored"]), (EDIT,))
    if conf.get("timeouts") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has risky timeouts"
        yield Advice("corosync-conf-timeouts", sentence, tuple(conf["timeouts"]), (EDIT,))
    for member in filter(is_only_invited, status["members"]):
        yield Advice(
            "invited",
            f"{member['name']} was invited, but has not joined yet",
            ("an invited host has no vote until it joins, so it does not affect quorum",),
            (
                f"pmxcfs-ctl cluster remove {quote_argument(member['name'])}   # to revoke the "
                "invitation",
            ),
        )
    if conf.get("replaced"):
        kept = str(conf["replaced"][-1])
        when = re.sub(r".*-(\d{4})(\d\d)(\d\d)-(\d\d)(\d\d)\d\d", r"\1-\2-\3 \4:\5", kept)
        yield Advice(
            "corosync-conf-replaced",
            f"this host's corosync.conf differed from the cluster's, and was replaced on {when}",
            ("a backup of the replaced file was kept; remove it when you no longer need it",),
            (f"diff {quote_argument(kept)} {HOST_CONF}", f"rm {quote_argument(kept)}"),
        )
