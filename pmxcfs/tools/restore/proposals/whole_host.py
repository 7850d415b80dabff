"""Plans the restore of a host: its database, and corosync's key and configuration.

A restored tree never meets that of another node. Either its corosync.conf lists only this host, or
the host rejoins without a database, and gets the cluster's tree.
"""

from collections.abc import Iterator, Mapping

from pmxcfs.core.corosync_conf import editing
from pmxcfs.core.corosync_conf.parser import Host, settings_of, version_of
from pmxcfs.core.corosync_conf.rules import KEY_BYTES_MIN
from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.pve.references import local_disks
from pmxcfs.core.pve.sections import by_name
from pmxcfs.core.terminal.output import format_time, join_words, printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Ask, ask_nothing
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import (
    FileChange,
    Plan,
    Replacement,
    Snapshot,
    is_restorable,
    node_of,
    places_of,
)
from pmxcfs.tools.restore.proposals.installations import (
    Source,
    ThisHost,
    conf_of,
    is_same_installation,
    lists_several_nodes,
)
from pmxcfs.tools.restore.proposals.moving import plan_move
from pmxcfs.tools.restore.proposals.whole_tree import (
    adapt_backup,
    check_replacement,
    describe_replacement,
    differences_between,
    guests_at_risk,
    keep_storage_keys,
)

_RELOAD = Kind.STEP.of(None, Reason.RELOAD_CONF)
_RESTORE_KEY = Kind.STEP.of(None, Reason.RESTORE_KEY)


def plan_restore(
    here: ThisHost,
    source: Source,
    origin: str,
    links: Mapping[int, str],
    spare_key: bytes,
    ask: Ask = ask_nothing,
) -> Plan:
    """Plan to serve the backup's tree on this host alone. That tree is adapted to the host.

    Args:
        here: this host.
        source: the backup.
        origin: the node of the backup whose place this host takes.
        links: this host's address for each of corosync's links.
        spare_key: random bytes, in case corosync needs a new key.
        ask: gives the result check the answers of Proxmox VE.
    """
    backup = source.snapshot
    replacement = Replacement(source.tree)
    steps = replacement.steps
    is_same = is_same_installation(here, backup)
    adaptation = adapt_backup(here.snapshot, backup, is_same_installation=is_same)
    if source.conf:
        replacement.conf = _conf_for_this_host(here, source.conf, origin, links)
        adaptation.changes.append(FileChange(COROSYNC_CONF, source.conf, replacement.conf))
        addresses = settings_of(replacement.conf).hosts[0].addresses
        steps.append(Kind.STEP.of(here.name, Reason.WRITE_CONF, addresses))
        if _is_usable(source.key):
            replacement.key = source.key
            steps.append(_RESTORE_KEY)
        elif not _is_usable(here.key):
            replacement.key = spare_key
            steps.append(Kind.STEP.of(None, Reason.CREATE_KEY))
    elif here.conf:
        steps.append(Kind.STEP.of(None, Reason.REMOVE_CONF))

    rename = Plan()
    if origin != here.name:
        rename = plan_move(backup.after(adaptation.changes), origin, here.name, is_rename=True)
        steps += [Kind.STEP.of(origin, Reason.RENAME_NODE, new=here.name), *rename.steps]

    changes = adaptation.changes + rename.changes
    wanted = backup.after(changes)
    changed = format_time(source.tree.root.mtime)
    steps.append(Kind.STEP.of(None, Reason.RESTORE_TREE, _nodes_of_guests(wanted), time=changed))
    replacement.differences = [*differences_between(here.snapshot, wanted)]
    replacement.own_guests = _guests_on(here.name, wanted)
    replacement.at_risk = guests_at_risk(here.snapshot, wanted)

    decisions = describe_replacement(here.snapshot, wanted, here.name, ask)
    decisions += [each for each in rename.decisions if each.kind is not Kind.EFFECT]
    decisions += _doubts_about_disks(here, wanted, ask)
    decisions += [*source.notes, *adaptation.decisions, *_other_files(here, source)]
    if is_same and not lists_several_nodes(source.conf):
        drops_something = _drops_something(here.snapshot, wanted)
        reason = Reason.DISCARDS_CHANGES if drops_something else Reason.REPLACES_ALL
        decisions.append(Kind.NOTE.of(None, reason, backup=source.argument))
    return Plan(changes, decisions, replacement)


def plan_rejoin(here: ThisHost, source: Source, ask: Ask = ask_nothing) -> Plan:
    """Plan to give a replaced host its place in the running cluster."""
    # corosync exits if its config_version is lower than the other nodes', unless it is 0.
    conf = editing.with_version(source.conf.decode(errors="surrogateescape"), 0)
    replacement = Replacement(
        None, editing.encode(conf), steps=[Kind.STEP.of(None, Reason.RESTORE_CONF)]
    )
    if _is_usable(source.key):
        replacement.key = source.key
        replacement.steps.append(_RESTORE_KEY)
    replacement.steps += [
        Kind.STEP.of(None, Reason.ADOPT_TREE, _nodes_of_guests(here.snapshot)),
        _RELOAD,
    ]
    decisions = [Kind.NOTE.of(None, Reason.TREE_NOT_USED), *_other_files(here, source)]
    decisions += _doubts_about_disks(here, source.snapshot, ask)
    return Plan([], decisions, replacement)


def plan_end_of_rejoin() -> Plan:
    """Plan the last step of a rejoin that was interrupted just before it."""
    return Plan(replacement=Replacement(None, steps=[_RELOAD], has_joined=True))


def plan_host_revert(here: ThisHost, kept: Source, conf: bytes, ask: Ask = ask_nothing) -> Plan:
    """Plan to give this host the database, the key and the ``conf`` of a restore point."""
    wanted = kept.snapshot
    if lists_several_nodes(conf_of(here.snapshot)):
        plan = Plan([], [Kind.EFFECT.of(None, Reason.LEAVES_CLUSTER)])
        differences = []
        plan.decisions += check_replacement(Snapshot({}), wanted, ask)  # the cluster loses nothing
    else:
        is_same = is_same_installation(here, wanted)
        plan = keep_storage_keys(here.snapshot, wanted, is_same_installation=is_same)
        result = wanted.after(plan.changes)
        differences = [*differences_between(here.snapshot, result)]
        plan.decisions += describe_replacement(here.snapshot, result, here.name, ask)
    if lists_several_nodes(conf) or lists_several_nodes(kept.conf):
        plan.decisions.append(Kind.EFFECT.of(None, Reason.AWAITS_CLUSTER))
    plan.replacement = Replacement(
        kept.tree,
        conf,
        kept.key,
        steps=[Kind.STEP.of(None, Reason.REVERT_HOST, _nodes_of_guests(wanted))],
        differences=differences,
        own_guests=_guests_on(here.name, wanted),
        at_risk=guests_at_risk(here.snapshot, wanted),
        is_revert=True,
    )
    return plan


def origin_of(source: Source, me: str, given: str | None) -> str:
    """Return the node of the backup whose place this host takes."""
    members = [each.name for each in settings_of(source.conf).hosts]
    names = members or _node_directories(source.tree)
    recorded = printable(source.host_files.get(b"etc/hostname", b"").strip().partition(b".")[0])
    if given:
        candidates = [given]
    elif len(names) == 1:
        candidates = names
    elif members:
        candidates = [me, recorded]
    else:  # a standalone host may have directories from earlier names
        candidates = [recorded, me]
    for name in candidates:
        if name in (names or [me]):
            return name
    raise CommandError(
        f"the backup has the nodes {join_words(names)}. Say which of them this host replaces, with "
        "--node NAME"
    )


def listed_node(conf: bytes, name: str) -> Host:
    """Return a node of the backup's corosync.conf; fail if it is not there."""
    node = editing.parse(conf.decode(errors="surrogateescape")).host(name)
    if node is None:
        raise CommandError(f"the backup's corosync.conf does not list {name}")
    return node


def _node_directories(tree: Tree) -> list[str]:
    top = tree.find(b"nodes")
    names = [each.name for each in tree.children(top.inode)] if top else []
    return [name.decode() for name in names if parse_guest_path(b"nodes/%b/lxc/100.conf" % name)]


def _conf_for_this_host(
    here: ThisHost, conf: bytes, origin: str, links: Mapping[int, str]
) -> bytes:
    """Return a corosync.conf in which this host has quorum alone, also after a reboot."""
    text = conf.decode(errors="surrogateescape")
    node_id = listed_node(conf, origin).node_id or 1
    node = [f"name: {here.name}", f"nodeid: {node_id}", "quorum_votes: 1"]
    node += [f"ring{number}_addr: {each}" for number, each in links.items()]
    bodies = {
        "nodelist": ["  node {", *(f"    {each}" for each in node), "  }"],
        "quorum": ["  provider: corosync_votequorum"],
    }
    lines = text.split("\n")
    for section in sorted(editing.parse(text).root.walk(), key=lambda each: -each.line):
        number = next((each.value for each in section.settings if each.key == "linknumber"), "0")
        if section.path in bodies:
            lines[section.line : section.last_line - 1] = bodies[section.path]
        elif section.path == "totem.interface" and number not in map(str, links):
            del lines[section.line - 1 : section.last_line]
    in_use = max(version_of(here.conf), version_of(conf_of(here.snapshot)))
    text = editing.raise_version("\n".join(lines), in_use)
    if problems := editing.new_problems(text):
        raise CommandError(f"corosync would not start: {'; '.join(problems)}")
    return editing.encode(text)


def _drops_something(present: Snapshot, wanted: Snapshot) -> bool:
    return any(is_restorable(path) for path, _ in present.files.items() - wanted.files.items())


def _doubts_about_disks(here: ThisHost, wanted: Snapshot, ask: Ask) -> Iterator[Decision]:
    """Name the guests that return to this host with local disks that no storage confirms."""
    inventory = ask(here.snapshot.files, wanted.files).inventory
    storages = by_name(wanted.files.get(STORAGES, b""))
    places = places_of(wanted.files)
    for vmid in sorted(_guests_on(here.name, wanted) - places_of(here.snapshot.files).keys()):
        disks = local_disks(wanted.files[places[vmid]], storages)
        for name in sorted({disk.storage for disk in disks}):
            answers = {inventory.has(here.name, x.volume) for x in disks if x.storage == name}
            storage = printable(name)
            if False in answers:
                yield Kind.WARNING.of(vmid, Reason.LOCAL_DISKS_GONE, storage=storage)
            elif None in answers:
                yield Kind.UNCHECKED.of(vmid, Reason.LOCAL_DISKS_MAY_BE_GONE, storage=storage)


def _is_usable(key: bytes) -> bool:
    return len(key) >= KEY_BYTES_MIN


def _guests_on(node: str, snapshot: Snapshot) -> set[int]:
    return {vmid for vmid, path in places_of(snapshot.files).items() if node_of(path) == node}


def _nodes_of_guests(snapshot: Snapshot) -> list[str]:
    return [node_of(path) for path in places_of(snapshot.files).values()]


def _other_files(here: ThisHost, source: Source) -> Iterator[Decision]:
    for name, content in sorted(source.host_files.items()):
        if content != here.host_files.get(name):
            yield Kind.NOTE.of(b"/" + name, Reason.HOST_FILE_DIFFERS)
