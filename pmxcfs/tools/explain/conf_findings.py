"""Diagnoses corosync.conf: mistakes, and copies in /etc/pve and on the host that differ."""

import re
import shlex
from collections.abc import Iterator

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.corosync_conf.parser import ConfProblem
from pmxcfs.core.terminal.output import format_duration, join_words
from pmxcfs.tools.explain.cluster_view import is_only_invited
from pmxcfs.tools.explain.facts import COROSYNC_LOGS, HOST_CONF, TREE_CONF, Facts

EDIT = "pmxcfs-ctl cluster edit"

_SAMPLE = Advice(
    "sample",
    "corosync has Debian's sample configuration: this host is not in a cluster",
    ("the sample configuration gives this host the address 127.0.0.1, so no other host can join",),
    recipe=Recipe.FORM_CLUSTER,
)


def _is_in_its_cluster(facts: Facts) -> bool:
    return not facts.is_removed and facts.conf.get("other_cluster") is None


def likely_mistake(facts: Facts) -> Iterator[Advice]:
    """Report lines that corosync accepts, but that look unintended."""
    if _is_in_its_cluster(facts) and facts.conf.get("doubts") and not facts.conf.get("tree_flaw"):
        sentence = "corosync.conf probably contains a mistake"
        yield Advice("corosync-conf-doubtful", sentence, tuple(facts.conf["doubts"]), fix=EDIT)


def two_node(facts: Facts) -> Iterator[Advice]:
    """Report that each of two nodes has quorum alone. Without HA, that may be a choice."""
    if "2Node" in facts.corosync.flags:
        effect = "one side's changes then have to be merged"
        if facts.uses_ha:
            effect = "HA then starts the same guests on both nodes"
        yield Advice(
            "two-node",
            "two_node is set in corosync.conf, so both nodes are writable during a network "
            "partition (split brain)",
            (f"{effect}. A QDevice prevents that: see {Recipe.TWO_NODES}",),
        )


def two_node_under_ha(facts: Facts) -> Iterator[Advice]:
    """Report the same as a fault."""
    if facts.uses_ha:
        yield from two_node(facts)


def read_only(facts: Facts) -> Iterator[Advice]:
    """Report that the cluster's corosync.conf cannot be copied to this host."""
    if facts.is_clustered and (path := facts.read_only_conf):
        tree, host, _ = facts.conf_versions
        yield Advice(
            "corosync-conf-read-only",
            f"{path} is read-only, so changes to corosync.conf do not reach this host's corosync",
            (
                f"config_version is {tree} in /etc/pve, and {host} in /etc/corosync",
                "its file system is mounted read-only, which can happen after a disk error, or "
                "the path has the immutable attribute",
                "once the path is writable, pmxcfs copies corosync.conf there within seconds"
                if facts.repairs_itself
                else f"once the path is writable, see {Recipe.INSTALL_CONF}",
            ),
            (f"findmnt -T {path}", f"lsattr -d {path}", "dmesg | tail -n 30"),
        )


def copies_differ(facts: Facts) -> Iterator[Advice]:
    """Report where the file in /etc/pve is held up on its way into the running corosync."""
    conf = facts.conf
    corosync = facts.corosync
    tree, host, used = facts.conf_versions
    if not _is_in_its_cluster(facts):
        return
    if tree is None:
        is_member = facts.is_clustered and facts.status["host_has_corosync_conf"]
        if is_member and not conf.get("is_sample"):
            yield Advice(
                "corosync-conf-missing",
                "there is no corosync.conf in /etc/pve",
                ("do not restart pmxcfs on any node: it would run standalone",),
            ).leading_to(Recipe.RESTORE_CONF, seen=facts.seen)
    elif conf.get("is_sample"):
        if conf.get("tree_cluster") is None:  # else cluster mode will replace the sample
            yield _SAMPLE
    elif conf.get("tree_flaw") or not tree:
        flaw = conf.get("tree_flaw") or "it has no config_version"
        effect = f"the hosts keep their own {HOST_CONF} until the file in /etc/pve is corrected"
        if conf.get("host_flaw"):
            effect = f"{HOST_CONF} has an error too: do not restart corosync or reboot"
        yield Advice(
            "corosync-conf-refused",
            f"corosync.conf in /etc/pve is not used: {flaw}",
            (effect,),
            fix=EDIT,
        )
    elif conf.get("lack"):
        if corosync.state != "dead":  # else it is a cause
            yield Advice(
                "corosync-conf-lack",
                f"this host cannot use the cluster's corosync.conf: {conf['lack']}",
                ("once that is fixed, pmxcfs copies the file to /etc/corosync within seconds",)
                if facts.repairs_itself
                else ("do not restart corosync or reboot before that is fixed",),
            )
    elif host and host > tree:
        yield Advice(
            "corosync-conf",
            f"this host has a newer corosync.conf than the cluster: version {host} in "
            f"/etc/corosync, but version {tree} in /etc/pve",
            (*conf.get("differences", ()),),
        ).leading_to(Recipe.RESTORE_CONF, seen=facts.seen)
    elif host and (tree != host or used not in (None, tree)):
        if tree != host and facts.read_only_conf:
            return  # that is the cause, and a reload or restart would not help
        if used is not None and corosync.state != "dead":  # else corosync reads the file at startup
            yield _not_reloaded(facts)
    else:
        yield from _same_version(facts)


def newer_elsewhere(facts: Facts) -> Iterator[Advice]:
    """Report the nodes whose corosync runs with a configuration that this node has never seen."""
    own = max(each or 0 for each in facts.conf_versions)
    newer = {facts.name_of(node): version for node, version in facts.ring_versions if version > own}
    if newer and facts.is_clustered:
        yield Advice(
            "corosync-conf-newer-elsewhere",
            f"corosync on {join_words([*newer])} runs with a newer corosync.conf than the "
            f"cluster's: version {max(newer.values())}, not {own}",
            (
                "do not restart corosync or reboot on the other nodes: their corosync would exit "
                "immediately after starting",
                f"on the node with the newest file, see {Recipe.RESTORE_CONF}",
            ),
            facts.on(newer, f"diff {TREE_CONF} {HOST_CONF}"),
        )


def _not_reloaded(facts: Facts) -> Advice:
    network = facts.network
    tree, host, used = facts.conf_versions
    changes = [
        f"{each.name} from {old} to {new}"
        for each in network.running_hosts
        for number, old in each.by_link.items()
        if (new := network.address(each.node_id, number)) not in ("", old)
    ]
    check = f"pmxcfs-ctl diff {TREE_CONF}"
    recipe = Recipe.NOT_LOADED
    if not facts.has_history:
        check = f"cat {TREE_CONF}"
        recipe = Recipe.CORRECT_CONF
    if tree != host and not facts.repairs_itself:
        check = f"diff {HOST_CONF} {TREE_CONF}"
        recipe = Recipe.INSTALL_CONF
    return Advice(
        "corosync-conf",
        "corosync is not using the current corosync.conf"
        + (f", which changes the address of {join_words(changes)}" if changes else ""),
        (
            f"config_version is {tree} in /etc/pve, {host} in /etc/corosync, and {used} in the "
            "running corosync",
        ),
        (check, COROSYNC_LOGS),
        recipe=recipe,
    )


def _same_version(facts: Facts) -> Iterator[Advice]:
    if differences := facts.conf.get("differences"):
        effect = "pmxcfs will overwrite the edited file at its next start"
        if facts.has_history:
            effect += ", and keep a backup next to it"
        yield Advice(
            "corosync-conf-edited",
            f"{HOST_CONF} was edited on this host, and differs from the cluster's",
            (
                *differences,
                f"{effect}. To change the configuration of all nodes, edit the cluster's file "
                "instead",
            ),
            fix=EDIT,
        )
    elif pending := facts.corosync.awaits_restart:
        sentence = f"corosync has to be restarted: it reads {join_words(pending)} only at startup"
        recipe = Recipe.NOT_LOADED if facts.has_history else Recipe.CORRECT_CONF
        yield Advice("corosync-conf", sentence, recipe=recipe)
    elif (flaw := facts.conf.get("host_flaw")) and facts.corosync.state == "works":
        sentence = f"corosync is running, but an error in {HOST_CONF} would break its next start"
        yield Advice("corosync-conf-doubtful", sentence, (flaw,), fix=EDIT)


def refused(facts: Facts) -> Iterator[Advice]:
    """Report the last corosync.conf that the daemon did not accept."""
    if not (refusal := facts.conf.get("refused")):
        return
    code = "corosync-conf-not-taken"
    problems = refusal["problems"]
    ago = format_duration(facts.status["now_s"] - refusal["time_s"])
    if refusal.get("is_anothers"):
        sentence = f"the corosync.conf of another cluster was refused {ago} ago"
        details = tuple(each["sentence"] for each in problems)
        yield Advice(code, sentence, details, recipe=Recipe.FORM_CLUSTER)
        return
    lines = [str(ConfProblem(each["line"], each["sentence"], each["remedy"])) for each in problems]
    if refusal.get("has_draft", True):
        lines.append(f"the refused file is /etc/pve/{refusal['draft']}")
    sentence = f"a new corosync.conf was refused {ago} ago, because corosync would fail with it"
    yield Advice(code, sentence, tuple(lines), fix=EDIT)


def remarks(facts: Facts) -> Iterator[Advice]:
    """Report ignored lines, risky timeouts, unused invitations, and an overwritten file."""
    conf = facts.conf
    if conf.get("is_sample") and conf.get("tree_config_version") is None:
        yield _SAMPLE
    if conf.get("ignored") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has lines that corosync ignores"
        yield Advice("corosync-conf-ignored", sentence, tuple(conf["ignored"]), fix=EDIT)
    if conf.get("timeouts") and not conf.get("tree_flaw"):
        sentence = "corosync.conf has risky timeouts"
        yield Advice("corosync-conf-timeouts", sentence, tuple(conf["timeouts"]), fix=EDIT)
    for member in filter(is_only_invited, facts.status["members"]):
        hint = (
            "the host has no vote until it joins. To revoke the invitation, remove the host from "
            "the cluster"
        )
        yield Advice("invited", f"{member['name']} was invited, but has not joined yet", (hint,))
    if replaced := conf.get("replaced"):
        kept = replaced[-1]
        when = re.sub(r".*-(\d{4})(\d\d)(\d\d)-(\d\d)(\d\d)\d\d", r"\1-\2-\3 \4:\5", kept)
        yield Advice(
            "corosync-conf-replaced",
            f"this host's corosync.conf differed from the cluster's, and was replaced on {when}",
            (f"remove its backup {kept} when you no longer need it",),
            (f"diff {shlex.quote(kept)} {HOST_CONF}",),
        )
