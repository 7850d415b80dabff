"""Reports signs that Proxmox VE, on this node or another, differs from the supported versions."""

import os
from collections.abc import Iterator

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.options import RRD_DIR
from pmxcfs.process import proxmox
from pmxcfs.tools.client import LOGS
from pmxcfs.tools.output import join_words

CLIENT_BUFFER_BYTES = 2**20
"""The size of the largest IPC response that Proxmox's programs can receive."""

METRICS_WARNING_PERCENT = 80


def proxmox_concerns(status: NodeReport) -> Iterator[Advice]:
    """Yield the requests and changes that are known to need a newer pmxcfs."""
    if (report := status.get("compatibility")) is None:
        return
    if numbers := report["unknown_requests"]:
        yield Unclassified(
            "unknown-request",
            f"pmxcfs has refused unknown IPC requests: {', '.join(map(str, numbers))}",
            (
                "Proxmox VE is probably newer than this pmxcfs, and some of its functions fail",
                "this is reported until pmxcfs is restarted",
            ),
            (proxmox.NEWER_RELEASE,),
        )
    if report["has_larger_files"]:
        yield Unclassified(
            "larger-files",
            "another node allows files of more than 1 MiB, which this node cannot write",
            (
                "this node copies each such file in a synchronisation, which delays other changes",
                "this is reported until pmxcfs is restarted",
            ),
            (f"find {status['mountpoint']} -size +1024k", proxmox.NEWER_RELEASE),
        )
    if status["sync"]["mode"] == "unverified":
        yield Unclassified(
            "unverified",
            "this node has skipped an oversized write, so a file may be incomplete here",
            ("it compares its files with those of the other nodes within 20 s",),
            (LOGS,),
        )


def proxmox_notices(status: NodeReport) -> Iterator[Advice]:
    """Yield the differences that need not be faults."""
    if (report := status.get("compatibility")) is None:
        return
    yield from proxmox.check_version(report["pve_cluster"])
    percent = 100 * report.get("metrics_bytes", 0) // CLIENT_BUFFER_BYTES
    if percent >= METRICS_WARNING_PERCENT:
        yield Unclassified(
            "metrics-size",
            f"the cluster's metrics take {percent} % of the 1 MiB that Proxmox VE can receive",
            (
                "beyond that, its request for the state of all guests fails, as with the C daemon",
                "remove unused guests and storages, or move guests to another cluster",
            ),
            (f"wc {status['mountpoint']}/.rrd",),
        )
    if reasons := report["unapplied_changes"]:
        yield Unclassified(
            "unapplied-changes",
            f"this node could not apply a change from {join_words([*reasons])}",
            (
                *(f"{node}: {reason}" for node, reason in reasons.items()),
                "it then synchronises to get the result. If the sender runs a newer Proxmox VE, "
                "upgrade pmxcfs or roll back",
            ),
            (LOGS, proxmox.NEWER_RELEASE),
        )
    if proxmox.is_release_8(report["pve_cluster"]) and os.access(RRD_DIR / "pve-node-9.0", os.F_OK):
        yield Unclassified(
            "unused-graphs",
            "an earlier pmxcfs has written graph data in the format of Proxmox VE 9: move it aside",
            ("pve8to9 takes its folders for a finished migration",),
            (f"mkdir -p /root/graphs-9.0 && mv {RRD_DIR}/pve-*-9.0 /root/graphs-9.0/",),
        )
