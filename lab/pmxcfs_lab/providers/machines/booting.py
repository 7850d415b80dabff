"""Finishes the boot of machines.

A machine boots from a root file system image, at first only to basic.target. The lab then forms the
cluster, and starts the remaining systemd units. Those units do any further setup, so the lab needs
no knowledge of Proxmox VE. In a Proxmox VE image, for example, pveproxy's unit creates the
certificates.
"""

import time
from collections.abc import Sequence

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.provider import Provider, on_all

BOOTED_WITHIN_S = 180.0 * PATIENCE

QUORUM_WITHIN_S = 15.0 * PATIENCE
"""How long to wait for a machine without quorum to boot; some Proxmox VE units wait forever."""


def finish(provider: Provider, nodes: Sequence[str]) -> None:
    """Start the remaining systemd units on nodes that have booted to basic.target.

    The first node finishes before the others continue, because it creates the cluster's keys.
    """

    def finish_one(node: str) -> None:
        provider.run(node, "systemctl", "start", "--no-block", "default.target")
        _wait_for_jobs(provider, node)
        failed = provider.run(node, "systemctl", "--failed", "--plain", "--no-legend").decode()
        for line in failed.splitlines():
            provider.say(f"{node}: {line.split()[0]} has failed")

    provider.say("starting the image's other services")
    finish_one(nodes[0])
    on_all(nodes[1:], finish_one)


def _wait_for_jobs(provider: Provider, node: str) -> None:
    """Wait until a node has booted: until systemd has no job left for any target unit.

    Some Proxmox VE units wait forever for quorum. So if the node has no quorum after
    QUORUM_WITHIN_S seconds, report the units that are still starting, and return without an error.
    """
    give_up_s = time.monotonic() + QUORUM_WITHIN_S

    def reason() -> str | None:
        listed = provider.run(node, "systemctl", "list-jobs", "--no-legend", "--full").decode()
        jobs = [words for line in listed.splitlines() if len(words := line.split()) >= 4]
        if not any(words[1].endswith(".target") for words in jobs):
            return None
        waiting = ", ".join(words[1] for words in jobs if words[-1] == "running")
        if time.monotonic() > give_up_s and _lacks_quorum(provider, node):
            provider.say(f"{node} has no quorum, and these units are still starting: {waiting}")
            return None
        return f"these units are still starting: {waiting}"

    hint = f"For details, run `pmxcfs-lab exec {node} -- journalctl`."
    wait_while(reason, BOOTED_WITHIN_S, f"{node} did not finish booting", hint, every_s=0.2)


def _lacks_quorum(provider: Provider, node: str) -> bool:
    try:
        seen = provider.ask(node, "probe", with_tree=False)
    except LabError:
        return False
    return (seen["daemon"] or seen["mount"] or {}).get("quorate") is False
