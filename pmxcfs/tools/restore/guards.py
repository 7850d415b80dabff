"""Decides whether ``restore`` and ``move-node`` may run.

A guard raises CommandError if the command is unsafe. One that may lack its facts returns a decision
for each thing that it has not checked. No observation proves that a host is off: that remains the
operator's word.

``host_restore`` and ``move_node`` list the guards of each command. Whose backup it is needs no
look at the host, and is decided in ``proposals.installations``.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from pmxcfs.core.advice import Recipe
from pmxcfs.core.control.node_report import NodeReport
from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import this_host
from pmxcfs.core.corosync_conf.parser import Configuration, Host, settings_of
from pmxcfs.core.corosync_conf.this_host import read_conf, resolve
from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import RUN_DIR, Options, host_name
from pmxcfs.core.pve.files import HA_RESOURCES, ROOT_CERTIFICATE
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.pve.printed_config import has_mask
from pmxcfs.core.pve.references import managed_guests
from pmxcfs.core.terminal.output import join_words
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.explain.cluster_view import addresses_of
from pmxcfs.tools.explain.no_answer import c_host_problems
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import (
    FileChange,
    Plan,
    Snapshot,
    is_restorable,
    node_of,
    places_of,
)
from pmxcfs.tools.restore.proposals.installations import (
    Source,
    ThisHost,
    conf_of,
    is_origin,
    lists_several_nodes,
)
from pmxcfs.tools.system import host, peers, ping_check
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.client import refuses_writes, status_of
from pmxcfs.tools.system.proxmox import (
    WATCHDOG_ARMED,
    GuestActivity,
    guests_running_here,
    is_ha_disarmed,
)
from pmxcfs.tools.wording.text import sentence_of


def is_ha_armed(status: NodeReport) -> bool:
    """Whether HA acts on what it finds in /etc/pve."""
    return _does_ha_run(status) and not is_ha_disarmed(status)


def _does_ha_run(status: NodeReport | None) -> bool:
    ha = status.get("ha") if status else None
    return bool(ha and (ha["has_manager"] or ha["lock_ages_s"])) or WATCHDOG_ARMED.exists()


def refuse_active_ha(status: NodeReport | None, *, keeps_its_state: bool = False) -> None:
    """Fail if this host's watchdog is armed, or HA holds a lock on any node.

    A command that leaves HA's state alone may also run while that state says "disarmed".
    """
    if not _does_ha_run(status):
        return
    if status is None or not is_ha_disarmed(status):
        raise CommandError(
            f"HA is armed, and could reset a node or start guests. Stop its services: see "
            f"{Recipe.STOP_HA}. Its locks can last two more minutes"
        )
    if not keeps_its_state:
        raise CommandError(
            "HA is disarmed, but this command removes the state in which HA keeps that "
            f"setting. Stop its services: see {Recipe.STOP_HA}"
        )


def require_writable(status: NodeReport) -> None:
    """Fail unless a change through the mount reaches the whole cluster."""
    conf = status.get("corosync_conf", {})
    is_member = conf.get("peers") or (
        status["host_has_corosync_conf"] and not conf.get("is_sample")
    )
    if status["mode"] != "cluster" and is_member:
        raise CommandError(
            "this node is running standalone, outside its cluster: see pmxcfs-ctl explain"
        )
    if refuses_writes(status):
        raise CommandError("/etc/pve is read-only on this node: see pmxcfs-ctl explain")


def require_spare_vote(status: NodeReport) -> None:
    """Fail unless the other online nodes have a majority without this one."""
    members = status["members"]
    left = sum(each["votes"] for each in members if each["in_ring"] and not each["is_this_node"])
    total = sum(each["votes"] for each in members)
    if 2 * left <= total:
        raise CommandError(
            f"without this host the other nodes have {left} of {total} votes, and could become "
            "read-only. Start the missing nodes, or remove this one with pvecm delnode"
        )


def check_move(status: NodeReport, old: str, new: str, *, is_rename: bool) -> None:
    """Fail unless ``new`` is a node, and the cluster has no sign of life from ``old``."""
    require_writable(status)
    if is_rename:
        _require_renamed(status, old, new)
    me = status["node"]
    online = [each["name"] for each in status["members"] if each["in_ring"]] or [me]
    if old in (me, *online):
        raise CommandError(f"{old} is online, and may be running its guests: migrate them instead")
    if new not in online:
        raise CommandError(f"{new} is not an online node: use {join_words(online, 'or')}")
    if is_rename:
        refuse_active_ha(status)
    elif "ha" in status and old in status["ha"]["lock_ages_s"]:
        raise CommandError(
            f"{old} still holds its HA lock, so it may still be running: wait for two minutes"
        )


def _require_renamed(status: NodeReport, old: str, new: str) -> None:
    me = status["node"]
    members = {each["name"]: each for each in status["members"]}
    if new != me and new in members and not members[new]["is_this_node"]:
        raise CommandError(
            f"pmxcfs runs as {me} here, and {new} is another node. Run this command on the host "
            "that was renamed, with its own name as NEW"
        )
    if new != me:
        raise CommandError(
            f"pmxcfs runs as {me} here, not as {new}. Give the host the name {new} and restart "
            f"pve-cluster first: see {Recipe.RENAME_HOST}"
        )
    if old in members:
        raise CommandError(f"corosync.conf still lists {old}: see {Recipe.RENAME_HOST}")


def refuse_outdated_members(status: NodeReport, conf: bytes, name: str) -> None:
    """Fail if the cluster's corosync.conf has a node that this host's corosync does not know."""
    listed = settings_of(conf).host(name) if status["mode"] == "cluster" else None
    if listed and all(each["name"] != name for each in status["members"]):
        raise CommandError(
            f"corosync.conf lists {name}, but corosync is running with a different node list on "
            f"this host, so {name} may be online: see pmxcfs-ctl explain"
        )


def check_silent(status: NodeReport, conf: bytes, name: str) -> list[Decision]:
    """Fail if a machine answers at an address that this host knows for a node."""
    addresses = peers.addresses_in(read_conf(peers.HOSTS), name)
    if listed := settings_of(conf).host(name):
        addresses += listed.addresses
    for member in status["members"]:
        if member["name"] == name:
            addresses += addresses_of(member)
            if member["ip"]:
                addresses.append(member["ip"])
    if address := peers.answering({name: addresses}).get(name):
        raise CommandError(
            f"{name} answers at {address}, so it may be running its guests: power it off. If that "
            f"is another machine, first remove {name} from the cluster and from {peers.HOSTS}"
        )
    return _unreachable({name: addresses})


def _unreachable(addresses: Mapping[str, Iterable[str]]) -> list[Decision]:
    """Return a decision for each host whose silence means nothing."""
    return [
        Kind.UNCHECKED.of(name, Reason.NO_ROUTE, _without_own(addresses[name]))
        for name in sorted(addresses)
        if not any(peers.has_route(str(ip)) for each in addresses[name] for ip in resolve(each))
    ]


def _without_own(addresses: Iterable[str]) -> list[str]:
    """Leave out this host's addresses, such as the 127.0.1.1 that Debian gives a host's name."""
    return sorted({each for each in addresses if not this_host.has_address(each)})


def refuse_unasked(unchecked: Iterable[Decision], dialogue: Dialogue) -> None:
    """Fail if ``--yes`` would stand in for a probe that was not possible.

    The operator has counted on that probe, and must read that there was none.
    """
    if dialogue.is_dry_run or not dialogue.assume_yes:
        return
    for each in unchecked:
        if each.reason is not Reason.NO_ROUTE:
            continue
        lack = f"knows no address of {each.subject!s}"
        if each.details:
            lack = f"has no route to {each.subject!s} ({', '.join(each.details)})"
        raise CommandError(
            f"this host {lack}, and so cannot check that it is off. Check that machine yourself, "
            "run the command without --yes, and answer its question"
        )


def conditions_for(unchecked: Iterable[Decision]) -> list[str]:
    """Return what the operator confirms in place of the probes that were not possible."""
    names = [str(each.subject) for each in unchecked if each.reason is Reason.NO_ROUTE]
    if not names:
        return []
    return [f"The backup's {join_words(names)} must be off, which this host cannot check."]


def refuse_giving_away(plan: Plan, me: str) -> None:
    """Fail if a plan puts a guest that runs on this host on another node."""
    running_here = guests_running_here()
    for change in plan.changes:
        guest = parse_guest_path(change.path)
        if guest and guest.vmid in running_here and guest.node != me:
            raise CommandError(
                f"guest {guest.vmid} runs on this host, and could be started again on "
                f"{guest.node}: stop it first"
            )


def check_idle(status: NodeReport, plan: Plan, read: Callable[[bytes], bytes]) -> list[Decision]:
    """Fail if a guest is in use that a plan moves or removes, or whose disks it changes."""
    paths = {
        guest.vmid: each.source or each.path
        for each in plan.changes
        if (guest := parse_guest_path(each.path)) and _needs_idle_guest(each)
    }
    if paths.keys() & managed_guests(read(HA_RESOURCES)).keys():
        refuse_active_ha(status, keeps_its_state=True)
    activity = GuestActivity(read)
    for vmid in sorted(paths):
        if activity.is_running(vmid):
            raise CommandError(
                f"guest {vmid} is running, and could be started twice: stop it first"
            )
    doubtful = [vmid for vmid, path in sorted(paths.items()) if activity.doubt(path)]
    for vmid in doubtful:
        node = node_of(paths[vmid])
        # This host sees its own guests run. For a lost file, pvestatd reports nothing anyway.
        if (
            node != status["node"]
            and read(paths[vmid])
            and (doubt := activity.objection(paths[vmid]))
        ):
            raise CommandError(f"{doubt}, and could be started twice: run this command on {node}")
    return [Kind.UNCHECKED.of(vmid, Reason.MAY_RUN_ELSEWHERE) for vmid in doubtful]


def _needs_idle_guest(change: FileChange) -> bool:
    if change.source or change.after is None:
        return True
    before, after = change.texts
    old, new = guest_of(before), guest_of(after)
    return (old.disks, old.snapshots) != (new.disks, new.snapshots)


# Before a host's database is replaced


def check_host(plan: Plan) -> None:
    """Fail if HA is armed, a node is connected, a guest is in the way, or a service won't start."""
    replacement = plan.replacement
    if replacement is None or replacement.has_joined:  # nothing is stopped
        return
    refuse_active_ha(host.status())
    if replacement.tree is not None and not replacement.is_revert:
        _refuse_connected()
    if process.is_in_use() and (problems := list(c_host_problems(Options(host_name())))):
        raise CommandError(f"pmxcfs would not start, so nothing was changed: {problems[0]}")
    running_here = guests_running_here()
    if strays := sorted(running_here - replacement.own_guests):
        raise CommandError(
            f"guest {join_words([*map(str, strays)])} runs on this host, but would not belong to "
            "it afterwards, and could be started twice: stop it first"
        )
    for vmid, risk in replacement.at_risk.items():
        if vmid in running_here:
            raise CommandError(f"{sentence_of(risk)}. It is running: stop it first")
    if replacement.conf:
        host.require_corosync()
        has_key = bool(replacement.key)
        if lacks := this_host.missing_on_host(replacement.conf, host.CONF.parent, has_key=has_key):
            raise CommandError(f"corosync would not start: {lacks[0]}")


def refuse_changed_files(planned_with: Snapshot, present: Snapshot) -> None:
    """Fail if a file has changed while the operator read the plan."""
    if any(is_restorable(path) for path, _ in planned_with.files.items() ^ present.files.items()):
        raise CommandError("the files have changed since the plan was made: run the command again")


def require_whole_copy(source: Source) -> None:
    """Fail if a backup lacks so much that it must not replace all of /etc/pve."""
    files = source.snapshot.files
    if source.is_loose:
        lack = "has only some files of /etc/pve"
    elif source.is_file_copy and any(has_mask(files[x]) for x in places_of(files).values()):
        lack = "has guests whose password is masked, as in the output of qm config"
    else:
        return
    raise CommandError(
        f"the backup {lack}, so it cannot replace a whole host. To restore what it has, run "
        f"pmxcfs-ctl restore --rollback {source.argument}"
    )


def refuse_cluster(here: ThisHost, source: Source) -> None:
    """Fail if the backup or this host knows other nodes."""
    sides = (
        ("the backup", source.conf),
        ("this host", here.conf),
        ("this host", conf_of(here.snapshot)),
    )
    for side, conf in sides:
        if lists_several_nodes(conf):
            names = join_words([each.name for each in settings_of(conf).hosts])
            raise CommandError(
                f"{side} belongs to a cluster of {names}, whose files a restored database could "
                "replace. Add the option that applies:\n"
                "  --rejoin         the other nodes are running, and this host replaces a dead "
                "one\n"
                "  --rollback       restore the backup's files on all nodes\n"
                "  --last-node      all other nodes are permanently gone\n"
                f"To restore only a file or a guest, run pmxcfs-ctl restore {source.argument} WHAT"
            )


def check_alone(
    here: ThisHost, source: Source, origin: str, reinstalled: Collection[str]
) -> list[Decision]:
    """Fail if another machine may run the backup's guests; return what was not checked."""
    _refuse_connected()
    addresses = _known_addresses(here, source, origin)
    answering = peers.answering(addresses)
    places = {name: f"{name} ({address})" for name, address in sorted(answering.items())}
    join = f"If that host has been restored, join it: see {Recipe.ADD_HOST}"
    if reinstalled:
        _refuse_pinged(settings_of(source.conf), origin)
    for name, place in places.items():
        if sign := _sign_of_membership(source, name, answering[name]):
            raise CommandError(
                f"there is an answer from {place}, and {sign}. A second cluster would start the "
                f"same guests. {join}. If the old cluster is still running, use --rejoin. "
                "Otherwise, power that host off"
            )
    if doubtful := [place for name, place in places.items() if name not in reinstalled]:
        raise CommandError(
            f"there is an answer from {join_words(doubtful)}. If /etc/pve on that host contains "
            f"the backup's guests, a second restore would start them twice. {join}. Otherwise, "
            "power it off. If it is an empty new installation, see pmxcfs-ctl restore --help"
        )
    unchecked = [
        Kind.UNCHECKED.of(name, Reason.IS_NEW_INSTALLATION, address=address)
        for name, address in sorted(answering.items())
    ]
    if is_origin(here, source, origin):
        del addresses[origin]
    unchecked += _unreachable(addresses)
    for name in sorted(addresses.keys() - {origin, here.name, *reinstalled}):
        unchecked.append(Kind.UNCHECKED.of(name, Reason.NODES_SILENT))
    return unchecked


def _refuse_connected() -> None:
    if running.run_tool("corosync-cmapctl", "runtime.members.") is None:
        raise CommandError(
            "corosync does not answer, so this host may still be connected to other nodes. Run "
            "pmxcfs-ctl explain"
        )
    if len(running.versions_of_nodes()) > 1 or len(host.present_members()) > 1:
        raise CommandError("corosync reaches other nodes, so this is not the last node")


def _known_addresses(here: ThisHost, source: Source, origin: str) -> dict[str, list[str]]:
    addresses = {origin: peers.addresses_in(source.host_files.get(b"etc/hosts", b""), origin)}
    for conf in (source.conf, here.conf, conf_of(here.snapshot)):
        for node in settings_of(conf).hosts:
            addresses.setdefault(node.name, []).extend(node.addresses)
    return addresses


def _refuse_pinged(cluster: Configuration, origin: str) -> None:
    own = cluster.host(origin)
    if own and (senders := ping_check.ping_senders(cluster, own, ping_check.LISTEN_S_MIN)):
        raise CommandError(
            f"the cluster's corosync still runs at {join_words(sorted(senders))}, so this is not "
            "the last node. To return to that cluster, use --rejoin"
        )


def _sign_of_membership(source: Source, name: str, address: str) -> str | None:
    """Return what shows that the machine at a node's address belongs to the backup's cluster."""
    authority = source.snapshot.files.get(ROOT_CERTIFICATE)
    if authority and peers.has_certificate_from(authority, address):
        return "its certificate belongs to the installation in the backup"
    cluster = settings_of(source.conf)
    member = cluster.host(name)
    if member and peers.may_be_member(cluster, member):
        return "corosync runs there, unless a firewall hides its port"
    return None


def require_place_in(cluster: Configuration, me: str) -> Host:
    """Return the node of a cluster whose name and addresses this host has, or fail."""
    if len(cluster.hosts) < 2:
        raise CommandError("the backup was not made in a cluster with other nodes: omit --rejoin")
    own = cluster.host(me)
    if own is None or not all(map(this_host.has_address, own.addresses)):
        nodes = [f"{each.name} ({' '.join(each.addresses)})" for each in cluster.hosts]
        raise CommandError(
            f"first give this host the name and the addresses of the dead node: "
            f"{join_words(nodes, 'or')}"
        )
    return own


def require_awaited(cluster: Configuration, own: Host) -> None:
    """Fail unless other nodes send to this host, and the backup lists all that do."""
    senders = ping_check.ping_senders(cluster, own, ping_check.LISTEN_S_MIN)
    listed = {str(ip) for node in cluster.hosts for each in node.addresses for ip in resolve(each)}
    otherwise = f"To join without a backup, see {Recipe.REPLACE_HOST}"
    if not senders:
        raise CommandError(
            "no packet of the other nodes' corosync reaches this host. Check that they run and "
            f"still list this node, and that no firewall blocks the packets. {otherwise}"
        )
    if senders - listed:  # each attempt of corosync to join would stall the cluster
        raise CommandError(
            f"the cluster has nodes that the backup lacks. Use a newer backup. {otherwise}"
        )


def check_revert(here: ThisHost, kept: Source) -> list[Decision]:
    """Fail if a host's earlier files could harm its present cluster, or its earlier one."""
    if lists_several_nodes(this_host.text_in_use(host.CONF)):
        common_guests = places_of(here.snapshot.files).keys() & places_of(kept.snapshot.files)
        if kept.conf or common_guests:
            raise CommandError(
                "this host is in a cluster now. Its earlier files could overwrite the cluster's "
                "files, or start the cluster's guests a second time. To recover individual "
                "files, use pmxcfs-db extract"
            )
        require_spare_vote(status_of(RUN_DIR))
        return []
    earlier_nodes = {each.name: each.addresses for each in settings_of(kept.conf).hosts}
    if names := sorted(peers.answering(earlier_nodes)):
        raise CommandError(
            f"there is an answer from {join_words(names)}, whose files the kept database could "
            "replace. To return to a running cluster, restore a backup with --rejoin"
        )
    earlier_nodes.pop(here.name, None)
    return _unreachable(earlier_nodes)
