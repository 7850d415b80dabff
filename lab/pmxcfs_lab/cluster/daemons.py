"""Starts, stops and signals the daemons of a node, through its agent."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from signal import Signals

from pmxcfs_lab.cluster.observing import quick_statuses, wait_for_corosync, wait_for_start
from pmxcfs_lab.cluster.overrides import Override, Overrides
from pmxcfs_lab.errors import LabError, LabTimeoutError
from pmxcfs_lab.eventually import PATIENCE, QUICK_POLL_S, wait_while
from pmxcfs_lab.node import disk_layer
from pmxcfs_lab.plan import ONLY_QNETD, WITNESS
from pmxcfs_lab.provider import ANSWER_WITHIN_S, Provider, Service, ServiceName, on_all

STOPPED_WITHIN_S, KILLED_WITHIN_S, KILLED_IN_STALL_S = 20.0 * PATIENCE, 10.0 * PATIENCE, 1.0
OTHER_STOPPED_WITHIN_S = 10.0 * PATIENCE
"""TimeoutStopSec of Proxmox's unit."""

ALL = tuple(Service)

Services = ServiceName | Sequence[ServiceName]
"""One service or several, as in "pmxcfs" or ["corosync", "pmxcfs"]. `Cluster` also takes "all"."""

EMPTY_MOUNT_POINT = """
! grep -q ' /etc/pve ' /proc/mounts || exit 0
cd /etc/pve 2>/dev/null && [ "$(stat -c %d .)" = "$(stat -c %d /etc/.)" ] || exit 0
find . -xdev -mindepth 1 -delete
"""
"""The working directory stays below the mount, even if a daemon mounts /etc/pve meanwhile."""

START_ONCE = 'pidof "$1" >/dev/null || { mkdir -p "/run/$1" && exec "$@"; }'
SIGNAL_QNETD = 'pids=$(pidof corosync-qnetd) || exit 0; kill -"$1" $pids'


def start(
    provider: Provider,
    node: str,
    services: Services = ALL,
    *,
    local: bool = False,
    program: str | None = None,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Start the stopped services of a node, corosync first."""
    plan = provider.plan
    services = _services_on(node, services)
    if node == WITNESS:
        if local or program or environment:
            raise LabError(ONLY_QNETD, "Start it without settings.")
        start_quorum_device(provider, WITNESS)
        return
    if Service.COROSYNC in services and not plan.local:
        launch(provider, node, Override(Service.COROSYNC, program, environment))
        wait_for_corosync(provider, node)
        if plan.options.qdevice:
            start_quorum_device(provider, node)
    if Service.PMXCFS in services:
        if plan.options.disk:
            add_simulated_disk(provider, node)
        extra = ["-l"] if local or plan.local else []
        launch(provider, node, Override(Service.PMXCFS, program, environment), extra)


def has_simulated_disk(provider: Provider, node: str) -> bool:
    """Whether a node's database is on the disk of `node.disk_layer` now."""
    mounts = provider.exec(node, "cat", "/proc/mounts").stdout.decode(errors="replace")
    return f"lab-disk {disk_layer.FOLDER} " in mounts


def add_simulated_disk(provider: Provider, node: str) -> None:
    """Move a node to a simulated disk, unless it is on one.

    A running pmxcfs is restarted, since the mount would hide the database that it has open.
    """
    if not has_simulated_disk(provider, node):
        was_running = provider.ask(node, "states")[Service.PMXCFS]["pid"] is not None
        stop(provider, node, [Service.PMXCFS])
        provider.run(node, "sh", "-c", disk_layer.MOUNT, "sh", provider.python)
        if was_running:
            start(provider, node, [Service.PMXCFS])
            wait_for_start(provider, node)


def launch(provider: Provider, node: str, settings: Override, extra: Sequence[str] = ()) -> None:
    """Start one service with these settings and those of the active faults, and do not wait."""
    settings = Overrides(provider.layout, node).combined_with(settings)
    provider.ask(node, "start", extra=extra, **asdict(settings))


def require_strict(provider: Provider, node: str) -> None:
    """Raise LabError unless a node's daemon refuses a chmod that the C daemon refuses.

    An older pmxcfs in an image would ignore --strict, and let tests pass that should fail.
    """
    if _accepts_chmod(provider, node):
        raise LabError(
            f"The lab should be strict, but pmxcfs on {node} does not run with --strict.",
            "Rebuild the image with the current pmxcfs, or pass --no-strict.",
        )


def strictness_lapses(provider: Provider) -> list[str]:
    """Return a line for each node of a strict lab whose running daemon is no longer strict."""
    if not provider.plan.options.strict:
        return []

    def has_lapsed(node: str) -> bool:
        with suppress(LabError):  # the status shows a node that does not answer
            return _accepts_chmod(provider, node)
        return False

    rows = quick_statuses(provider, with_corosync=False)
    lapsed = on_all([row.name for row in rows if row.pmxcfs == "up"], has_lapsed)
    return [
        f"strict: {node} accepts calls that the C daemon refuses" for node in lapsed if lapsed[node]
    ]


def describe(provider: Provider) -> list[str]:
    """Return a line for each kind of pmxcfs that the nodes run now, with those nodes."""
    plan = provider.plan
    nodes: dict[str, list[str]] = {}
    for row in quick_statuses(provider, with_corosync=False):
        if row.pmxcfs != "up":
            continue
        _, program, _ = provider.ask(row.name, "started_with").get(Service.PMXCFS, (None,) * 3)
        if row.sync is None:  # only this project's daemon has a status socket
            kind = "the C daemon"
        else:
            kind = f"Python pmxcfs, {'strict' if plan.options.strict else 'not strict'}"
        path = program or plan.node(row.name).binary
        nodes.setdefault(f"{kind} ({path})" if path else kind, []).append(row.name)
    return [f"{', '.join(names)}: {kind}" for kind, names in nodes.items()]


def empty_mount_point(provider: Provider, node: str) -> None:
    """Remove files that were written to the unmounted /etc/pve, which keep pmxcfs from starting."""
    provider.run(node, "sh", "-c", EMPTY_MOUNT_POINT)


def _accepts_chmod(provider: Provider, node: str) -> bool:
    script = "cd /etc/pve && test -e .version && chmod 755 ."
    return provider.exec(node, "sh", "-c", script, timeout_s=ANSWER_WITHIN_S).exit_status == 0


def unusual_services(provider: Provider, node: str) -> list[Service]:
    """Return a node's services that were last started with non-default settings.

    These settings are the arguments `local`, `program` and `environment` of `start`.
    """
    usual = {
        Service.COROSYNC: [[], None, None],
        Service.PMXCFS: [["-l"] if provider.plan.local else [], None, None],
    }
    started_with = provider.ask(node, "started_with")
    return [name for name in ALL if started_with.get(name, usual[name]) != usual[name]]


def stop(provider: Provider, node: str, services: Services = ALL) -> None:
    """Stop a node's services cleanly, pmxcfs first."""
    for service in reversed(Service):
        if service in _services_on(node, services):
            signal(provider, node, [service], "SIGTERM")
            if service is Service.PMXCFS and provider.plan.node(node).binary:
                _end_other_daemon(provider, node)
            wait_for_exit(provider, node, [service], STOPPED_WITHIN_S)


def _end_other_daemon(provider: Provider, node: str) -> None:
    """Kill a daemon that hangs after SIGTERM, as the C daemon sometimes does."""
    try:
        wait_for_exit(provider, node, [Service.PMXCFS], OTHER_STOPPED_WITHIN_S)
    except LabTimeoutError:
        if not provider.layout.is_stalled(node):
            provider.say(f"{node}: pmxcfs hangs in its stop, and is killed as systemd would do")
            kill(provider, node, [Service.PMXCFS])
            provider.exec(node, "umount", "--lazy", "--no-canonicalize", "/etc/pve")


def kill(provider: Provider, node: str, services: Services = ALL) -> None:
    """Send SIGKILL to a node's services simultaneously, and wait until they have exited.

    While the node's disk is stalled they may be unable to exit, so the wait is short.
    """
    services = _services_on(node, services)
    signal(provider, node, services, "SIGKILL")
    if provider.layout.is_stalled(node):
        with suppress(LabError):
            wait_for_exit(provider, node, services, KILLED_IN_STALL_S)
    else:
        wait_for_exit(provider, node, services)


def signal(provider: Provider, node: str, services: Services, signal: str) -> None:
    """Send a signal, for example "SIGSTOP", to a node's services, if they are running."""
    services = _services_on(node, services)
    if node == WITNESS:
        provider.run(node, "sh", "-c", SIGNAL_QNETD, "sh", str(Signals[signal].value))
    else:
        provider.ask(node, "signal", services=services, signal=signal)


def wait_for_exit(
    provider: Provider, node: str, services: Sequence[Service], within_s: float = KILLED_WITHIN_S
) -> None:
    """Wait until a node's services have exited after a signal."""

    def reason() -> str | None:
        if node == WITNESS:
            is_running = provider.exec(node, "pidof", "corosync-qnetd").exit_status == 0
            return "corosync-qnetd is still running" if is_running else None
        states = provider.ask(node, "states")
        running = [service for service in services if states[service]["pid"] is not None]
        return f"{running[0]} is still running" if running else None

    wait_while(reason, within_s, f"The services of {node} did not exit", every_s=QUICK_POLL_S)


def start_quorum_device(provider: Provider, host: str) -> None:
    """Start the quorum device daemon on `host` in the background, unless it is already running.

    `host` is either a cluster node or the external host that provides the tie-breaking vote. A
    cluster node runs corosync-qdevice, and the external host runs corosync-qnetd.
    """
    # Nothing supervises either daemon. corosync-qdevice exits together with corosync.
    command = "corosync-qnetd -4 -s off -c off" if host == WITNESS else "corosync-qdevice"
    provider.run(host, "sh", "-c", START_ONCE, "sh", *command.split())


def _services_on(node: str, services: Services) -> list[Service]:
    """Convert service names to a node's `Service`s. On the witness, corosync is corosync-qnetd."""
    named = [Service(name) for name in ([services] if isinstance(services, str) else services)]
    if node != WITNESS:
        return named
    if Service.COROSYNC not in named:
        raise LabError(ONLY_QNETD, 'Omit the service, or specify "corosync".')
    return [Service.COROSYNC]
