"""An API token of Proxmox VE, and the environment variables in which clients look for it."""

import json

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.lab import Lab

USER, NAME = "root@pam", "pmxcfs-lab"
TOKEN = f"{USER}!{NAME}"
SECRETS = "/etc/pve/priv/token.cfg"


def environment(lab: Lab, node: str, *, for_packer: bool = False) -> dict[str, str]:
    """Return the variables that point clients to a node's API; see docs/lab-tests.md."""
    access = lab.access(node)
    secret = _secret(lab, node)
    api = f"{access.api_url}/api2/json"
    return {
        "PROXMOX_VE_ENDPOINT": f"{access.api_url}/",
        "PROXMOX_VE_API_TOKEN": f"{TOKEN}={secret}",
        "PROXMOX_VE_INSECURE": "true",
        "PM_API_URL": api,
        "PM_API_TOKEN_ID": TOKEN,
        "PM_API_TOKEN_SECRET": secret,
        "PM_TLS_INSECURE": "true",
        "PROXMOX_HOST": access.host,
        "PROXMOX_PORT": str(access.api_port),
        "PROXMOX_USER": USER,
        "PROXMOX_TOKEN_ID": NAME,
        "PROXMOX_TOKEN_SECRET": secret,
        "PROXMOX_VALIDATE_CERTS": "false",
        "PROXMOX_URL": api if for_packer else access.api_url,  # Ansible's inventory adds the path
        "PROXMOX_USERNAME": TOKEN,
        "PROXMOX_TOKEN": secret,
        "PMXCFS_LAB_ENDPOINTS": ",".join(lab.access(name).api_url for name in lab.plan.names),
    }


def restore(lab: Lab) -> None:
    """Create the lab's token again with its old secret, if it had one."""
    if (lab.layout.secrets / "token").exists():
        _secret(lab, lab.plan.names[0])


def _secret(lab: Lab, node: str) -> str:
    """Return the token's secret, which never changes. Proxmox's pveum creates a missing token."""
    if not lab.exec(node, "sh", "-c", "command -v pveum"):
        advice = (
            "The lab does not emulate the API. To get an image with Proxmox VE, see "
            "docs/lab-tests.md."
        )
        raise LabError(f"The image has no Proxmox VE: pveum is not installed on {node}.", advice)
    path = lab.layout.secrets / "token"
    known = path.read_text() if path.exists() else None
    if known and f"{TOKEN} {known}".encode() in lab.exec(node, "cat", SECRETS).stdout:
        return known
    pveum = ("pveum", "user", "token")
    if lab.exec(node, "grep", "-qF", f"token:{TOKEN}:", "/etc/pve/user.cfg"):
        lab.run(node, *pveum, "remove", USER, NAME)
    added = lab.run(node, *pveum, "add", USER, NAME, "--privsep", "0", "--output-format", "json")
    new = str(json.loads(added)["value"])
    if known:  # pveum cannot be given a secret
        lab.write(node, SECRETS, lab.run(node, "cat", SECRETS).decode().replace(new, known))
    path.write_text(known or new)
    return known or new
