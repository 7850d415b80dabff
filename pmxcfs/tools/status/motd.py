"""Prints a warning at login if any node has unmerged changes from a network partition.

pam_motd runs this module at every login, including logins by scripts, so it keeps its imports few
and its timeout short. Usage: ``python -m pmxcfs.tools.status.motd [RUN_DIR]``.
"""

import json
import socket
import sys

RUN_DIR = "/run/pve-cluster"
WAIT_S_MAX = 2.0


def message(run_dir: str) -> str:
    """Return the login warning; empty if nothing is unmerged, or the daemon does not answer."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(WAIT_S_MAX)
            connection.connect(f"{run_dir}/control.sock")
            connection.sendall(b'{"version": 1, "request": "unmerged"}\n')
            with connection.makefile("rb") as answers:
                answer = json.loads(answers.readline())
    except (OSError, ValueError):
        return ""
    places = [("this node", "")] if answer.get("here") else []
    places += [(ascii(name)[1:-1], " there") for name in answer.get("elsewhere", ())]
    return "".join(
        f"\npmxcfs: {node} has changes to /etc/pve that the cluster does not have.\n"
        f"Run pmxcfs-ctl merge{where} to bring them back.\n"
        for node, where in places
    )


if __name__ == "__main__":
    sys.stdout.write(message(sys.argv[1] if len(sys.argv) > 1 else RUN_DIR))
