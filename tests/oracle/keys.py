"""The keys and certificates that Proxmox VE makes for a host that has none."""

import subprocess
import tempfile
from functools import cache
from pathlib import Path

from tests.oracle import facts
from tests.oracle.host import NODE

MAKE = f"""
mkdir -p priv nodes/{NODE}
new="openssl req -x509 -newkey rsa:2048 -nodes -days 36500"
$new -subj /CN=root -keyout priv/pve-root-ca.key -out pve-root-ca.pem
$new -subj /CN={NODE} -keyout {facts.NODE_KEY} -out {facts.NODE_CERTIFICATE} \\
    -CA pve-root-ca.pem -CAkey priv/pve-root-ca.key
openssl genrsa -out pve-www.key 2048
openssl genrsa -out priv/authkey.key 2048
openssl rsa -in priv/authkey.key -pubout -out authkey.pub
"""

SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{:A>43} {}\n".format


@cache
def of_installation(number):
    """Return the files by path. All histories of a run share them, since a key is slow to make."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["sh", "-ec", MAKE], cwd=folder, check=True, capture_output=True)
        files = sorted(path for path in Path(folder).rglob("*") if path.is_file())
        texts = {str(path.relative_to(folder)): path.read_text() for path in files}
    return texts | {"priv/authorized_keys": SSH_KEY(0, f"root@{NODE}") + SSH_KEY(number, "laptop")}
