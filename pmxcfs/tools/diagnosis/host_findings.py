"""Diagnoses this host: its mount, name and IPC service, forgotten settings, and HA's locks."""

from collections.abc import Iterator

from pmxcfs.admin.node_report import HA_LATE_S, HA_RESET_S, NodeReport, NodeView
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import LOGS
from pmxcfs.tools.output import format_bytes
from pmxcfs.tools.status.cluster_view import lists_other_cluster, quote_argument

SHARED_MEMORY_BYTES_MIN = 4 * 1024 * 1024
"""The free space that /dev/shm needs. Each IPC client takes about three buffers of 1 MiB."""

WATCHDOG_DEVICE_S = 10
"""The time from when watchdog-mux gives up until the reset."""

_STRAY_FILES = (
    "files written to the unmounted directory are not replicated: pmxcfs moves them aside at its "
    "next start. To list them afterwards, run pmxcfs-db files"
)


def address_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report that the address which this node announces in ``.members`` is not its own."""
    if address := status.get("foreign_address"):
        yield Unclassified(
            "hosts-address",
            f"this node announces the address {address}, which none of its interfaces has: check "
            f"{status['node']} in /etc/hosts",
            (
                "other nodes use it for the web interface, consoles and migrations",
                "pmxcfs resolves the host name when it starts",
            ),
            ("ip -brief address", "${EDITOR:-editor} /etc/hosts", "systemctl restart pve-cluster"),
        )


def ha_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report the nodes that HA is about to reset."""
    # Every node waits for some seconds when another one fails.
    only_waits = status["quorum"]["quorate"] and status["database"]["state"] == "writable"
    for node, age_s in status["ha"]["lock_ages_s"].items() if "ha" in status else ():
        is_here = node == status["node"]
        # A read-only node cannot renew its own lock, and does not see the renewals of others.
        if not (status["writable"] or is_here):
            continue
        if age_s < HA_LATE_S and (status["writable"] or only_waits):
            continue
        remote = "" if is_here else f"ssh {quote_argument(node)} "
        outlook = f"the watchdog resets a node after {HA_RESET_S} s"
        if age_s > HA_RESET_S + WATCHDOG_DEVICE_S:
            outlook = "it has already been reset, or its watchdog is not armed"
        yield Unclassified(
            "ha-lock-late",
            f"{node} has not renewed its HA lock for {age_s} s: {outlook}",
            (
                "a renewal needs a writable /etc/pve, and so does stopping HA",
                "do not remove the lock or force quorum: a guest could then run on two nodes",
            ),
            (f"{remote}systemctl status pve-ha-lrm pve-ha-crm",),
        )


def ha_notices(status: NodeReport) -> Iterator[Advice]:
    """Report that this node came close to a reset."""
    gap_s = (status["ha"]["longest_gap_s"] or 0) if "ha" in status else 0
    if gap_s >= HA_LATE_S > status["ha"]["lock_ages_s"][status["node"]]:
        yield Unclassified(
            "ha-lock-was-late",
            f"within the last hour, this node did not renew its HA lock for {gap_s} s; the limit "
            f"is {HA_RESET_S} s",
            checks=("journalctl --since -1h -u corosync -u pve-cluster -u pve-ha-lrm",),
        )


def mount_causes(status: NodeView) -> Iterator[Advice]:
    """Report that /etc/pve is not mounted, or not visible to other programs."""
    if status["mounted"]:
        return
    place = status["mountpoint"]
    if status.get("mount_is_hidden"):
        yield Unclassified(
            "mount-hidden",
            f"the mount on {place} is only visible to pmxcfs, which runs in a private mount "
            "namespace",
            (
                "settings like PrivateTmp=, ProtectHome= and ProtectSystem= in the systemd unit "
                "create a private mount namespace",
                _STRAY_FILES,
            ),
            (
                "systemctl cat pve-cluster",
                "systemctl edit pve-cluster",
                "systemctl restart pve-cluster",
            ),
        )
        return
    yield Unclassified(
        "not-mounted",
        f"nothing is mounted on {place}: it was unmounted while pmxcfs was running",
        (_STRAY_FILES,),
        ("systemctl restart pve-cluster",),
    )


def name_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report that the host name differs from this node's name in corosync.conf."""
    this = next((member for member in status["members"] if member["is_this_node"]), None)
    if this is not None and this["name"] != status["node"] and not lists_other_cluster(status):
        name = quote_argument(this["name"])
        yield Unclassified(
            "other-name",
            f"this host is called {status['node']}, but corosync.conf calls it {this['name']}: "
            "the two names must match",
            (
                "tools look for a node's files and address under its host name",
                'the commands restore the name. To change it properly, see "Rename a host" in the '
                "manual",
            ),
            (
                f"hostname {name} && hostname >/etc/hostname",
                f"getent hosts {name} || ${{EDITOR:-editor}} /etc/hosts",
                "systemctl restart pve-cluster",
            ),
        )


def ipc_concerns(status: NodeView) -> Iterator[Advice]:
    """Report problems of the IPC service, which the web interface, pvestatd and others need."""
    trouble, free_bytes = status["ipc_trouble"], status["shared_memory_free_bytes"]
    if trouble is None and free_bytes is not None and free_bytes < SHARED_MEMORY_BYTES_MIN:
        trouble = f"/dev/shm has {format_bytes(free_bytes)} left"
    if trouble is not None:
        yield Unclassified(
            "ipc",
            f"management tools cannot connect: {trouble}",
            (),
            ("df -h /dev/shm", "ls -lS /dev/shm | head", "grep pve2 /proc/net/unix", LOGS),
        )


def setting_notices(status: NodeReport) -> Iterator[Advice]:
    """Report settings that are meant to be temporary."""
    conf = status.get("corosync_conf")
    if status["forced_local"] and (conf is None or conf["tree_config_version"] is not None):
        yield Unclassified(
            "local", "pmxcfs was started with --local: other nodes do not get this node's changes"
        )
    if status["restart_flag"]:
        yield Unclassified(
            "restart-flag",
            "the restart flag file exists, so Proxmox tools keep retrying their connection to "
            "pmxcfs instead of failing at once",
        )
    if status["debug"]:
        yield Unclassified("debug", "debug logging is on", (), ("pmxcfs-ctl debug off",))
