"""Diagnoses corosync.conf: mistakes, and copies in /etc/pve and on the host that differ."""

import re
from collections.abc import Iterator

from pmxcfs.admin.node_report import NodeReport, RefusedConf
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import CorosyncState
from pmxcfs.tools.diagnosis.network import Network
from pmxcfs.tools.output import format_duration, join_words
from pmxcfs.tools.status.cluster_view import conf_of, is_only_invited, is_removed, quote_argument

EDIT = "pmxcfs-ctl cluster edit"
HOST_CONF, TREE_CONF = "/etc/corosync/corosync.conf", "/etc/pve/corosync.conf"
KEY = "/etc/corosync/authkey"
LOGS = "journalctl -u corosync -n 50"


def conf_concerns(
    status: NodeReport, corosync: CorosyncState, network: Network
) -> Iterator[Advice]:
    """Yield warnings about corosync's configuration."""
    conf = conf_of(status)
    tree, host, used = conf_versions(status)
    if is_removed(status) or conf.get("other_cluster") is not None:
        return  # already reported as a cause
    if conf.get("doubts") and not conf.get("tree_flaw"):
        yield Unclassified(
            "corosync-conf-doubtful",
            "corosync.conf probably contains a mistake",
            tuple(conf["doubts"]),
            (EDIT,),
        )
    if tree is None:
        is_member = status["mode"] == "cluster" and status["host_has_corosync_conf"]
        if is_member and not conf.get("is_sample"):
            yield _missing_conf_advice()
    elif conf.get("is_sample"):
        if conf.get("tree_cluster") is None:  # else cluster mode will replace the sample
            yield _sample_conf_advice()
    elif conf.get("tree_flaw") or not tree:
        yield _invalid_conf_advice(status)
    elif conf.get("lack") and corosync.state == "dead":
        return  # already reported as a cause
    elif conf.get("lack"):
        yield Unclassified(
            "corosync-conf-lack",
            f"this host cannot use the cluster's corosync.conf: {conf['lack']}",
            (
                "once the problem on this host is fixed, pmxcfs copies corosync.conf to "
                "/etc/corosync within seconds",
            ),
            (*authkey_commands(status), f"{EDIT}   # or to change the configuration"),
        )
    elif host and host > tree:
        yield _newer_host_conf_advice(status)
    elif host and (tree != host or used not in (None, tree)):
        if used is not None and corosync.state != "dead":  # else corosync reads the file at startup
            yield _refused_reload_advice(tree, host, used, network)
    elif conf.get("differences"):
        yield _edited_host_conf_advice(status)
    elif corosync.awaits_restart:
        yield Unclassified(
            "corosync-conf",
            f"corosync has to be restarted: it reads {join_words(corosync.awaits_restart)} only "
            "at startup",
            ("nodes may be read-only until corosync has restarted on all of them",),
            ("systemctl restart corosync   # on all nodes",),
        )
    elif conf.get("host_flaw") and corosync.state == "works":
        yield Unclassified(
            "corosync-conf-doubtful",
            f"corosync is running, but an error in {HOST_CONF} would break it at its next restart",
            (str(conf["host_flaw"]),),
            (EDIT,),
        )


def conf_versions(status: NodeReport) -> tuple[int | None, int | None, int | None]:
    """Return the config_version in /etc/pve, in /etc/corosync, and in the running corosync."""
    cluster = status["cluster"]
    known = status.get("corosync_conf") or cluster
    if known is None:
        return None, None, None
    used = None if cluster is None else cluster["config_version"]
    return known["tree_config_version"], known["host_config_version"], used


def _invalid_conf_advice(status: NodeReport) -> Advice:
    """Report that /etc/pve/corosync.conf is invalid, and so was not installed on the hosts."""
    conf = conf_of(status)
    flaw = conf.get("tree_flaw") or "it has no config_version"
    is_host_conf_valid = conf.get("host_config_version") and not conf.get("host_flaw")
    restoring = (
        [f"cp {HOST_CONF} {TREE_CONF}   # restores the file that the hosts use"]
        if is_host_conf_valid
        else []
    )
    return Unclassified(
        "corosync-conf-refused",
        f"corosync.conf in /etc/pve is not used: {flaw}",
        (f"the hosts keep their own {HOST_CONF} until the file in /etc/pve is corrected",),
        (*restoring, EDIT),
    )


def _newer_host_conf_advice(status: NodeReport) -> Advice:
    tree, host, used = conf_versions(status)
    return Unclassified(
        "corosync-conf",
        f"this host has a newer corosync.conf than the cluster: version {host} in /etc/corosync, "
        f"but version {tree} in /etc/pve",
        (
            *([] if used is None else [f"corosync uses version {used}"]),
            *conf_of(status).get("differences", ()),
            "copy the newer corosync.conf to /etc/pve; pmxcfs then distributes it to all hosts",
        ),
        # The writer's daemon asks for no reload if its host has this file already.
        (
            f"cp {HOST_CONF} {TREE_CONF}",
            *([] if used is None else ["sleep 2; corosync-cfgtool -R"]),
        ),
    )


def _refused_reload_advice(tree: int, host: int, used: int, network: Network) -> Advice:
    changes = join_words(network.changed_addresses) if network.changed_addresses else ""
    return Unclassified(
        "corosync-conf",
        "corosync is not using the current corosync.conf"
        + (changes and f", which changes the address of {changes}"),
        (
            f"config_version is {tree} in /etc/pve, {host} in /etc/corosync, and {used} in the "
            "running corosync",
            "corosync cannot reload some changes, such as a new address for a link in use: they "
            "need a restart of corosync on all nodes",
        ),
        (
            f"pmxcfs-ctl diff {TREE_CONF}",
            f"pmxcfs-ctl undo {TREE_CONF}   # if that change was a mistake",
            "corosync-cfgtool -R",
            f"{LOGS}   # shows why, if the reload fails",
            "systemctl restart corosync   # only if the change is right and the reload fails; "
            "on all nodes, one at a time",
        ),
    )


def _edited_host_conf_advice(status: NodeReport) -> Advice:
    return Unclassified(
        "corosync-conf-edited",
        f"{HOST_CONF} was edited on this host, and differs from the cluster's",
        (
            *conf_of(status)["differences"],
            "at its next start pmxcfs overwrites the edited file, and keeps a backup in the same "
            "directory",
        ),
        (
            f"{EDIT}   # to make the change for all nodes",
            f"cp {TREE_CONF} {HOST_CONF}   # or to undo the local edit",
        ),
    )


def _sample_conf_advice() -> Advice:
    return Unclassified(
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


def _missing_conf_advice() -> Advice:
    return Unclassified(
        "corosync-conf-missing",
        "there is no corosync.conf in /etc/pve",
        (
            "after a restart of pmxcfs this node would run standalone, without the other "
            "nodes' changes",
        ),
        (f"cp {HOST_CONF} {TREE_CONF}",),
    )


def _foreign_conf_advice(refused: RefusedConf, status: NodeReport) -> Advice:
    """Report that the daemon rejected a corosync.conf because it belongs to another cluster."""
    ago = format_duration(status["now_s"] - refused["time_s"])
    me = quote_argument(status["node"])
    return Unclassified(
        "corosync-conf-not-taken",
        f"the corosync.conf of another cluster was refused {ago} ago",
        tuple(str(each["sentence"]) for each in refused["problems"]),
        (
            f"ssh MEMBER pmxcfs-ctl cluster invite {me} ADDRESS | pmxcfs-ctl cluster join",
            "pmxcfs-ctl cluster create NAME   # to create a new cluster with the files of this "
            "host",
        ),
    )


def conf_notices(status: NodeReport) -> Iterator[Advice]:
    """Yield informational findings about corosync.conf.

    They cover a rejected or overwritten file, lines that corosync ignores, risky timeouts, and
    invited hosts that have not joined yet.
    """
    conf = conf_of(status)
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
        yield Unclassified(
            "corosync-conf-not-taken",
            "a new corosync.conf was refused "
            f"{format_duration(status['now_s'] - refused['time_s'])} ago, because corosync would "
            "fail with it",
            tuple(found),
            (f"editor {temporary}", f"{EDIT} --file {temporary}") if is_there else (EDIT,),
        )
    if conf.get("ignored") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has lines that corosync ignores"
        yield Unclassified("corosync-conf-ignored", sentence, tuple(conf["ignored"]), (EDIT,))
    if conf.get("timeouts") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has risky timeouts"
        yield Unclassified("corosync-conf-timeouts", sentence, tuple(conf["timeouts"]), (EDIT,))
    for member in filter(is_only_invited, status["members"]):
        yield Unclassified(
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
        yield Unclassified(
            "corosync-conf-replaced",
            f"this host's corosync.conf differed from the cluster's, and was replaced on {when}",
            ("a backup of the replaced file was kept; remove it when you no longer need it",),
            (f"diff {quote_argument(kept)} {HOST_CONF}", f"rm {quote_argument(kept)}"),
        )


def authkey_commands(status: NodeReport) -> list[str]:
    """Return the commands that install corosync's authkey on this host, if it is missing."""
    if f"no key in {KEY}" not in (conf_of(status).get("lack") or ""):
        return []
    peers = conf_of(status).get("peers", ())
    copying = [
        f"scp {quote_argument(name)}:{KEY} {KEY}   # if {name} still exists" for name in peers[:1]
    ]
    return [*copying, "corosync-keygen   # only if no other node exists"]
