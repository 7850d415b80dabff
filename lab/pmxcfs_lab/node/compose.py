"""What a node does under plain Docker Compose, where no lab controls it.

Compose does not tell its containers about the option --profile. So the first three nodes form a
cluster, and a further node asks node1 to add it. This program answers those requests:

    python3 -m pmxcfs_lab.node.compose SUBNET
"""

import socket
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.node import probe
from pmxcfs_lab.node.corosync_conf import CONF

FIRST = "node1"
OPTIONAL_NODES = (4, 5)
PORT = 5499
STEP_WITHIN_S = 60.0 * PATIENCE
SHARED_CONF = probe.MOUNT / "corosync.conf"


def show_logs(paths: Iterable[Path]) -> None:
    """Copy what is added to these files to the container's output, for `compose logs`."""
    for path in paths:
        path.touch()
        subprocess.Popen(["tail", "-F", f"--bytes=+{path.stat().st_size + 1}", path])


def admit_nodes(subnet: str) -> None:
    """Start the process that answers `join`."""
    subprocess.Popen([sys.executable, "-P", "-m", __name__, subnet])


def join(subnet: str) -> None:
    """Have this node added to the cluster, and store the cluster's corosync.conf."""

    def reason() -> str | None:
        try:
            with socket.create_connection((f"{subnet}.1", PORT), 3 * STEP_WITHIN_S) as first:
                conf = first.makefile("rb").read()
        except OSError as error:
            return str(error)
        if not conf:
            return "it has refused"
        Path(CONF).write_bytes(conf)
        return None

    hint = f"See `docker compose logs {FIRST}`."
    wait_while(reason, 3 * STEP_WITHIN_S, f"{FIRST} did not add this node", hint, every_s=1.0)


def main() -> None:
    """Add each optional node that connects, and send it corosync.conf."""
    subnet = sys.argv[1]
    numbers = {f"{subnet}.{number}": number for number in OPTIONAL_NODES}
    with socket.create_server((f"{subnet}.1", PORT)) as server:
        while True:
            connection, (address, _) = server.accept()
            with connection:
                try:
                    if address in numbers:
                        _admit(connection, numbers[address], address)
                except (LabError, OSError) as error:
                    print(f"node{numbers[address]} could not join: {error}", flush=True)


def _admit(connection: socket.socket, number: int, address: str) -> None:
    from pmxcfs.core.corosync_conf import (
        editing,  # the agent imports this module, also on nodes without pmxcfs
    )

    name = f"node{number}"
    _wait("The cluster had no quorum", lambda: (probe.mount_status() or {}).get("quorate"))
    text = SHARED_CONF.read_text()
    try:
        if not editing.parse(text).host(name):
            # corosync exits on a node that arrives with an older version of the file.
            _wait(
                "Not all nodes were online", lambda: all(it["online"] for it in _members().values())
            )
            text = editing.raise_version(editing.with_node(text, name, [address], node_id=number))
            draft = SHARED_CONF.with_suffix(".new")
            draft.write_text(text)
            draft.rename(SHARED_CONF)
    except editing.ConfError as error:
        raise LabError(f"corosync.conf cannot be changed: {error}.") from None
    _wait("corosync did not load the new corosync.conf", lambda: name in _members())
    connection.sendall(text.encode())


def _members() -> dict[str, dict[str, object]]:
    members = (probe.mount_status() or {}).get("members")
    return members if isinstance(members, dict) else {}


def _wait(complaint: str, is_done: Callable[[], object]) -> None:
    wait_while(lambda: None if is_done() else "see the lines above", STEP_WITHIN_S, complaint)


if __name__ == "__main__":
    main()
