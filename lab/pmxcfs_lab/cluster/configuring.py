"""Installs and updates corosync.conf on the nodes, as an operator would.

In a running cluster, corosync.conf is replaced in /etc/pve by a rename, with a higher
config_version. Every pmxcfs copies it to /etc/corosync, and one `corosync-cfgtool -R` then makes
corosync reload it on all nodes.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from pmxcfs.core.corosync_conf import editing
from pmxcfs.core.corosync_conf.parser import version_of
from pmxcfs_lab.cluster import daemons, observing
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.node.corosync_conf import CONF, SAMPLE, corosync_conf, hosts
from pmxcfs_lab.node.paths import DATABASE
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import Provider, Service

SHARED_CONF = "/etc/pve/corosync.conf"
KEY = "/etc/corosync/authkey"
KEY_SIZE = 256
COPIED_WITHIN_S = 20.0 * PATIENCE

ADD_HOST = """
getent -s files hosts "$2" && exit
[ -z "$(tail -c 1 /etc/hosts)" ] || echo >>/etc/hosts
echo "$1 $2" >>/etc/hosts
"""

FOLDERS = """
cd /etc/pve && mkdir -p priv/lock priv/acme firewall ha mapping sdn virtual-guest &&
    for each in lxc qemu-server openvz priv; do mkdir -p "nodes/$1/$each" || exit; done
"""


def configure(provider: Provider, plan: Plan) -> None:
    """Write corosync.conf and the authkey to every node before corosync starts."""
    if plan.options.sample:
        _install_debian_defaults(provider, plan)
        return
    conf = corosync_conf(plan).encode()
    key = os.urandom(KEY_SIZE)
    if not plan.local:
        for name in plan.names:
            provider.write(name, CONF, conf)
            provider.write(
                name, KEY, key
            )  # Proxmox VE needs it to add a node, even without encryption


def _install_debian_defaults(provider: Provider, plan: Plan) -> None:
    """Configure the nodes like a fresh Debian installation.

    Each node gets Debian's sample corosync.conf, and its host name resolves to 127.0.1.1.
    """
    for name in plan.names:
        provider.write(name, CONF, SAMPLE.encode())
        text = hosts(plan).replace(f"{plan.address(name)} {name}\n", f"127.0.1.1 {name}\n")
        provider.run(name, "sh", "-c", "cat >/etc/hosts", stdin=text.encode())


def make_folders(provider: Provider, plan: Plan) -> None:
    """Create the folders in /etc/pve that `pvecm updatecerts` creates on Proxmox VE.

    Without these folders, the symlinks in /etc/pve would be dangling.
    """
    for name in plan.names:
        provider.run(name, "sh", "-c", FOLDERS, "sh", name)


def next_conf(
    provider: Provider, member: str, *, adding: str | None = None, removing: str | None = None
) -> bytes:
    """Return a member's corosync.conf with the next config_version, and a node added or removed.

    All other lines stay, as a test may have edited them.
    """
    shown = (provider.exec(member, "cat", path).stdout for path in (SHARED_CONF, CONF))
    text = max(shown, key=version_of).decode(errors="surrogateescape")
    try:
        if adding and not editing.parse(text).host(adding):
            plan = provider.plan.with_node(adding)
            addresses = [plan.address(adding, link) for link in range(plan.options.links)]
            text = editing.with_node(text, adding, addresses, node_id=plan.node(adding).node_id)
        if removing and editing.parse(text).host(removing):
            text = editing.without_node(text, removing)
        return editing.encode(editing.raise_version(text))
    except editing.ConfError as error:
        raise LabError(f"The corosync.conf of {member} cannot be changed: {error}.") from None


def add_to_hosts(provider: Provider, node: str, members: Sequence[str]) -> None:
    """Add a node to the /etc/hosts of each member that cannot resolve its name yet."""
    for name in members:
        provider.run(name, "sh", "-c", ADD_HOST, "sh", provider.plan.address(node), node)


def publish(provider: Provider, text: bytes, members: Sequence[str]) -> None:
    """Write a new corosync.conf, and make the running cluster load it.

    `members` are the running nodes. They must be quorate and able to reach each other.
    """
    provider.write(members[0], SHARED_CONF, text)

    def reason() -> str | None:
        older = [name for name in members if provider.run(name, "cat", CONF) != text]
        return f"{older[0]} still has an older corosync.conf" if older else None

    wait_while(reason, COPIED_WITHIN_S, "The new corosync.conf did not reach all nodes")
    provider.run(members[0], "corosync-cfgtool", "-R")


def copy(provider: Provider, from_: str, to: str) -> None:
    """Copy corosync.conf, and corosync's authkey if there is one, from one node to another."""
    for path in (CONF, KEY):
        there = provider.exec(from_, "cat", path)
        if there.exit_status == 0:
            provider.write(to, path, there.stdout)


def install_database(provider: Provider, plan: Plan, node: str, database: Path) -> None:
    """Give a stopped node its initial config.db, by copying `database`.

    Write-ahead logs next to `database` are copied too: SQLite's (-wal), and the one that this
    pmxcfs implementation adds (-redo). In a cluster, the lab's own corosync.conf is then
    written into the copy.
    """
    for suffix in ("", "-wal", "-redo"):
        path = database.with_name(database.name + suffix)
        if path.exists():
            provider.write(node, DATABASE + suffix, path.read_bytes())
    if not plan.local:
        # The database may lack corosync.conf, or have another cluster's. Do as an administrator
        # would: start pmxcfs with -l, write the file through the mount, and stop pmxcfs.
        daemons.start(provider, node, [Service.PMXCFS], local=True)
        observing.wait(provider, [node], alone=True, give_up_on_exit=True)
        conf = corosync_conf(plan).encode()
        provider.write(node, SHARED_CONF, conf)
        daemons.stop(provider, node, [Service.PMXCFS])
