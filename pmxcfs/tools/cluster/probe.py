"""``explain --probe``: checks that other nodes are silent, before a repair that needs them off."""

from enum import Enum

from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf.parser import Host, settings_of
from pmxcfs.core.corosync_conf.this_host import interface_addresses, resolve, text_in_use
from pmxcfs.core.errors import CommandError
from pmxcfs.core.terminal.output import join_words, out
from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.system import host, peers


class Nodes(Enum):
    """Which nodes must be silent."""

    MISSING = "missing"
    OTHER = "other"


def require_silent(nodes: Nodes) -> None:
    """Print the result for each address of these nodes. Fail unless all of them are silent."""
    host.require_root()  # or else an old answer to ARP could not be discarded
    # Each link has its own row, so that no answer hides another.
    rows = [(node.name, name) for node in _listed(nodes) for name in node.addresses]
    rows = [(node, name) for node, name in rows if not _is_own(name)]
    answering = peers.answering({name: [name] for _, name in rows})
    suspects = set()
    for node, name in rows:
        if name in answering:
            out.print(f"{node} answers at {answering[name]}")
        elif obstacle := _obstacle(name):
            out.print(f"{node} cannot be probed at {name}: {obstacle}")
        else:
            out.print(f"{node} is silent at {name}")
            continue
        suspects.add(node)
    if suspects:
        raise CommandError(
            f"{join_words(sorted(suspects))} may be running. Run pmxcfs-ctl explain there, or "
            "power the machine off"
        )
    out.print(f"No {nodes.value} node answers. A node that is cut off can still be running.")


def _listed(nodes: Nodes) -> list[Host]:
    if nodes is Nodes.OTHER:  # the host's own file may be lost
        path, text = host.TREE_CONF, conf_update.current_conf().encode(errors="surrogateescape")
        present = set()
    else:
        path, text = host.CONF, text_in_use(host.CONF)
        present = set(running.versions_of_nodes())
    hosts = settings_of(text).hosts
    if not hosts or not all(each.addresses for each in hosts):
        raise CommandError(f"{path} does not list the nodes' addresses, so nothing was probed")
    return [each for each in hosts if each.node_id not in present]


def _is_own(name: str) -> bool:
    """Whether an address names this host. A loopback address could be meant for any node."""
    found = resolve(name)
    own = [each for each in interface_addresses() if not each.is_loopback]
    return bool(found) and all(each in own for each in found)


def _obstacle(name: str) -> str | None:
    """Return why the silence of an address means nothing."""
    found = resolve(name)
    if not found:
        return "the name does not resolve"
    if not any(peers.has_route(str(each)) for each in found):
        return f"this host has no route to another machine at {found[0]}"
    return None
