"""Adapts advice to Proxmox VE: it has its own cluster tool, and its HA resets nodes.

An active node is reset if /etc/pve is not writable there for a minute. One restart of pmxcfs or
corosync is short enough. Anything longer needs HA to be stopped: first the local resource managers
(LRM), which wait for a cluster resource manager (CRM) to freeze their guests, and then the CRMs.
"""

import re
from dataclasses import replace
from typing import Final

from pmxcfs.admin.node_report import HA_RESET_S, NodeReport
from pmxcfs.advice import Advice
from pmxcfs.tools.status.cluster_view import quote_argument

STOP_HA: Final = ("systemctl stop pve-ha-lrm", "systemctl stop pve-ha-crm")
START_HA: Final = "systemctl start pve-ha-crm pve-ha-lrm"
KILL_GUEST: Final = {
    "qemu": "kill $(cat /run/qemu-server/VMID.pid)",
    "lxc": "lxc-stop --kill -n VMID",
}
"""These stop the local copy of a guest. For one that HA manages, qm and pct only send a request."""

_OUTAGE: Final = re.compile(r"systemctl stop pve-cluster|restart corosync .*on all nodes")
_SEPARATE: Final = (
    "(systemctl stop pve-ha-lrm pve-ha-crm; systemctl stop pve-cluster corosync && pmxcfs -l && "
    "rm -f /etc/pve/corosync.conf /etc/corosync/corosync.conf /etc/corosync/authkey && "
    "{ [ ! -d /etc/pve/ha ] || mv -T --backup=numbered /etc/pve/ha /root/ha.removed; } && "
    "pid=$(cat /run/pve-cluster.pid) && kill $pid && tail --pid=$pid -f /dev/null && "
    "systemctl start pve-cluster)"
)
"""A key would make ``pvecm add`` refuse. HA would start the cluster's guests at the next boot."""

_ON_PROXMOX: Final = {
    r"corosync-quorumtool -e": "pvecm expected",
    r"pmxcfs-ctl cluster create NAME": "pvecm create NAME",
    # pvecm refuses while corosync runs, as it does with Debian's sample.
    r"(ssh MEMBER .*\| )?pmxcfs-ctl cluster join( --help)?": (
        "[ -e /etc/pve/corosync.conf ] || systemctl stop corosync; pvecm add MEMBER"
    ),
    r"pmxcfs-ctl cluster remove": "pvecm delnode",
    r"pmxcfs-ctl cluster leave(.*)": rf"{_SEPARATE}\1; detach shared storage first",
}


def uses_ha(status: NodeReport) -> bool:
    """Whether HA is active on any node, or would become active with quorum."""
    return "ha" in status and bool(status["ha"]["has_resources"] or status["ha"]["lock_ages_s"])


def with_pvecm(advice: Advice) -> Advice:
    """Replace the commands that Proxmox VE has its own way for."""

    def translate(text: str) -> str:
        for pattern, command in _ON_PROXMOX.items():
            text = re.sub(pattern, command, text)
        return text

    details, commands = (tuple(map(translate, each)) for each in (advice.details, advice.commands))
    return replace(advice, details=details, checks=commands)


def _around_outage(status: NodeReport) -> tuple[list[str], list[str]]:
    """Return the commands that stop HA on all reachable nodes, and those that start it again."""
    peers = (each for each in status["members"] if each["in_ring"] and not each["is_this_node"])
    places = ["", *(f"ssh {quote_argument(peer['name'])} " for peer in peers)]
    stopping = [place + command for command in STOP_HA for place in places]
    return stopping, [place + START_HA for place in places]


def with_ha(advice: Advice, status: NodeReport) -> Advice:
    """Add the steps or the warning that the commands of a finding need under HA."""
    if not uses_ha(status):
        return advice
    text, commands = "\n".join((*advice.details, *advice.commands)), advice.commands
    outage = next(filter(_OUTAGE.search, commands), None)
    if "corosync-quorumtool -e" in text:
        warning = "with forced quorum, HA starts the absent nodes' guests here, even if they run"
    elif outage and status["writable"]:
        warning = "HA resets a node that is read-only for a minute, so it is stopped meanwhile"
        condition = "".join(re.findall("   # only if [^;]*", outage))
        stopping, starting = (
            [each + condition for each in part] for part in _around_outage(status)
        )
        first = commands.index(outage)
        commands = (*commands[:first], *stopping, *commands[first:], *starting)
    elif outage and status["node"] in status["ha"]["lock_ages_s"]:
        warning = (
            f"HA resets this node {HA_RESET_S} s after its last lock renewal, and cannot be "
            "stopped while the node is read-only"
        )
    else:
        return advice
    return replace(advice, details=(*advice.details, warning), checks=commands)
