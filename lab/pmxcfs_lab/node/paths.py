"""The paths on a node that both its programs and the lab know."""

from pathlib import Path

AGENT_FOLDER = Path("/run/lab")
"""The folder for the node's control sockets and the `systemctl` substitute."""

AGENT_SOCKET = "agent.sock"
DATABASE = "/var/lib/pve-cluster/config.db"

BINDS = {
    "pve-cluster": "/var/lib/pve-cluster",
    "corosync-lib": "/var/lib/corosync",
    "corosync-etc": "/etc/corosync",
    "log": "/var/log",
    "agent": str(AGENT_FOLDER),
}
"""Maps each persistent subfolder of a node's state folder on the host to its mount point."""

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

MACHINE_PYTHON = "/run/lab-python/python"
"""The wrapper that runs the lab's Python programs on a machine, if its image has a Python."""
