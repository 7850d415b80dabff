"""Copies a node's database, and recovers a node whose database is damaged or lost.

Source: docs/recovery.md. `pmxcfs-db` checks copies on the host, since an image with the C daemon
does not have it.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from pmxcfs_lab.cluster import daemons, observing
from pmxcfs_lab.cluster.configuring import SHARED_CONF
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.processes import run_within
from pmxcfs_lab.node.corosync_conf import CONF
from pmxcfs_lab.node.paths import DATABASE
from pmxcfs_lab.provider import EXEC_WITHIN_S, Provider, Service, on_all

DAEMON = (Service.PMXCFS,)

MOVE_ASIDE = f"""
cd "$(dirname {DATABASE})" && mkdir -p damaged || exit
for file in config.db*; do [ ! -e "$file" ] || mv --backup=numbered "$file" damaged/ || exit; done
"""
"""Not to /root, as in the manual: light nodes share that folder with the host."""

SNAPSHOT = f"""
folder=$(mktemp -d /run/snapshot.XXXXXX) && trap 'rm -r "$folder"' EXIT &&
    pmxcfs-db snapshot {DATABASE} "$folder/copy" >&2 && cat "$folder/copy"
"""


def snapshot(provider: Provider, node: str) -> bytes:
    """Return a consistent copy of a node's database. Without pmxcfs-db, the daemon is restarted."""
    if provider.exec(node, "sh", "-c", "command -v pmxcfs-db"):
        return provider.run(node, "sh", "-c", SNAPSHOT)
    was_running = provider.ask(node, "states")[Service.PMXCFS]["pid"] is not None
    stop_daemon(provider, node)
    try:
        with TemporaryDirectory() as folder:
            copy = Path(folder, "config.db")
            copy.write_bytes(provider.run(node, "cat", DATABASE))
            if log := provider.exec(node, "cat", f"{DATABASE}-wal").stdout:
                Path(f"{copy}-wal").write_bytes(log)
            return checked_copy(copy)
    finally:
        if was_running:
            daemons.start(provider, node, DAEMON)
            observing.wait_for_start(provider, node)


def checked_copy(source: Path) -> bytes:
    """Return the database that `pmxcfs-db restore` makes of a file; LabError if it refuses."""
    if not source.is_file():
        raise LabError(f"There is no file {source}.")
    with TemporaryDirectory() as folder:
        target = Path(folder, "config.db")
        restore = [sys.executable, "-Pm", "pmxcfs.tools.db", "restore", str(source.absolute())]
        done = run_within(EXEC_WITHIN_S, [*restore, str(target)], capture_output=True)
        if done.returncode != 0:
            said = (done.stderr or done.stdout).strip()
            raise LabError(f"{source} cannot be restored, so no node was changed: {said}")
        return target.read_bytes()


def recover(
    provider: Provider, nodes: Sequence[str], peers: Sequence[str], copy: Path | None
) -> list[str]:
    """Restart nodes from a copy, or without a database. Return them and their working peers."""
    peers = mounted(provider, peers)
    if copy is None and not intact(provider, peers):
        raise LabError(
            f"No node that {nodes[0]} reaches has an intact tree, so nothing was changed.",
            "Start or reconnect the other nodes, or recover from a copy of the database.",
        )
    content = None if copy is None else checked_copy(copy)
    for group in [nodes] if provider.plan.is_cluster else [[node] for node in nodes]:
        replace_databases(provider, group, content)
    return [*nodes, *peers]


def intact(provider: Provider, nodes: Sequence[str]) -> list[str]:
    """Return those of the nodes that serve a tree, and whose database no fault has damaged."""
    sound = [node for node in nodes if not provider.layout.intact_database(node).exists()]
    return mounted(provider, sound)


def mounted(provider: Provider, nodes: Sequence[str]) -> list[str]:
    """Return those of the nodes whose daemon serves a tree."""
    return [row.name for row in observing.quick_statuses(provider, nodes) if row.pmxcfs == "up"]


def stop_daemon(provider: Provider, node: str) -> None:
    """Stop pmxcfs, even if it is frozen, or systemd is about to restart it."""
    if provider.ask(node, "states")[Service.PMXCFS]["pid"] is None:
        provider.exec(node, "systemctl", "stop", "pve-cluster")
    daemons.signal(provider, node, DAEMON, "SIGCONT")
    try:
        daemons.stop(provider, node, DAEMON)
    except LabError:  # the C daemon can hang in its shutdown, and systemd then kills it too
        daemons.kill(provider, node, DAEMON)


def replace_databases(provider: Provider, nodes: Sequence[str], content: bytes | None) -> None:
    """Move the nodes' databases aside, give `content` to the first one, and start them again."""
    on_all(nodes, lambda node: stop_daemon(provider, node))
    on_all(nodes, lambda node: provider.run(node, "sh", "-c", MOVE_ASIDE))
    if content is not None:
        provider.write(nodes[0], DATABASE, content)
        daemons.start(provider, nodes[0])
        observing.wait_for_start(provider, nodes[0])  # or the others could form an empty cluster
    on_all(nodes, lambda node: daemons.start(provider, node))


def renew_conf(provider: Provider, node: str) -> bool:
    """Give a restored tree the corosync.conf that is in use. Return whether it was old."""
    current = provider.exec(node, "cat", CONF).stdout
    if not provider.plan.is_cluster or provider.exec(node, "cat", SHARED_CONF).stdout == current:
        return False
    provider.write(node, SHARED_CONF, current)
    return True
