"""Updates the cluster's corosync.conf under a lock, and waits until corosync has reloaded it.

If the reload fails, the previous configuration is restored.
"""

import os
import time
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial

from pmxcfs.core.advice import Recipe
from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import editing, this_host
from pmxcfs.core.corosync_conf.editing import encode, parse
from pmxcfs.core.corosync_conf.parser import version_of
from pmxcfs.core.corosync_conf.timeouts import timeouts_of
from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import CLUSTER_NAME
from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.options import MOUNTPOINT, host_name
from pmxcfs.core.terminal.output import join_words, notes
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.executor.locks import Locks
from pmxcfs.tools.executor.run import Job, OutdatedPlanError, execute
from pmxcfs.tools.explain.corosync_probes import query_corosync
from pmxcfs.tools.planner.conf_impact import ClusterView, quorum_shortfall
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.system import host
from pmxcfs.tools.system.client import refuses_writes
from pmxcfs.tools.system.host import CONF, TREE_CONF
from pmxcfs.tools.system.mount import Mount

LOCK_TIMEOUT_S = 130.0
"""How long to wait for pvecm's lock: a little longer than a dead host's lock takes to expire."""

LOAD_TIMEOUT_S = 20.0
RELOAD_PERIOD_S = 2.0
"""The interval between reload requests, so that nodes have time to install corosync.conf."""

DEVICE_REMEDY = f"repair the QDevice, which is not voting, or follow {Recipe.REMOVE_DEVICE}"


def tree_text() -> str:
    """Return the content of /etc/pve/corosync.conf; empty if it is missing or pmxcfs is down."""
    text = Mount(MOUNTPOINT).text(COROSYNC_CONF) if host.is_mounted() else b""
    return text.decode(errors="surrogateescape")


def current_conf() -> str:
    """Return the cluster's corosync.conf; fail if this host is not in a cluster."""
    if not host.is_mounted():
        raise CommandError(
            f"pmxcfs is not running on {host_name()}: run pmxcfs-ctl explain on that host"
        )
    if not Mount(MOUNTPOINT).call(TREE_CONF.exists):
        raise CommandError(
            f"{host_name()} is not in a cluster: to create one, run pmxcfs-ctl cluster create NAME"
        )
    return tree_text()


def change(
    edit: Callable[[str], str],
    *,
    waits_for_reload: bool = True,
    after_reload: Callable[[], None] = lambda: None,
) -> str:
    """Edit the cluster's corosync.conf under its lock, and return the file's new content.

    Args:
        edit: a function from the current content to the new content. It need not increment
            config_version, which is done here. If it returns the content unchanged, nothing is
            written, so the call also succeeds on a read-only node.
        waits_for_reload: whether to wait until corosync on all online nodes has loaded the result.
        after_reload: runs after that wait, while the lock is still held.
    """

    def settle(text: str) -> bool:
        if waits_for_reload:
            wait_until_loaded(text)
            after_reload()
        return waits_for_reload

    while (after := edit(before := current_conf())) != before:
        with suppress(OutdatedPlanError):  # several hosts may join at the same time
            return publish(before, with_next_version(after), settle, _require_loaded)
    free_abandoned_lock()
    settle(before)
    return before


def free_abandoned_lock() -> None:
    """Finish a command that was killed after its write, unless this node is read-only."""
    with suppress(OSError):
        Locks(Mount(MOUNTPOINT), 0).free_abandoned()


def publish(
    before: str,
    text: str,
    settle: Callable[[str], bool] = lambda _: True,
    guard: Callable[[str], None] = lambda _: None,
) -> str:
    """Replace /etc/pve/corosync.conf by ``text``, and return that.

    Under the lock, ``guard`` gets the old content before the write, and ``settle`` the new one
    after it. Raise OutdatedPlanError unless the file still has the content ``before``.
    """
    mount = Mount(MOUNTPOINT)
    plan = Plan([FileChange(COROSYNC_CONF, mount.read(COROSYNC_CONF), encode(text))])

    def plan_again() -> Plan:
        if tree_text() != before:
            raise OutdatedPlanError(
                "corosync.conf was changed by someone else in the meantime: edit it again"
            )
        guard(before)
        _require_usable(text)
        return plan

    if (found := host.status()) and refuses_writes(found):
        raise CommandError(f"{host_name()} is read-only: run pmxcfs-ctl explain on that host")
    mount.call(partial(os.makedirs, MOUNTPOINT / "priv/lock", exist_ok=True))
    job = Job(CLUSTER_NAME, plan_again, settle=lambda: settle(text), lock_wait_s=LOCK_TIMEOUT_S)
    execute(plan, job, mount)
    return text


def _require_loaded(text: str) -> None:
    """Fail if corosync uses an outdated configuration and cannot reload the current one.

    ``text`` is the content of /etc/pve/corosync.conf. If corosync cannot reload that, it could not
    reload an edited version of it either.
    """
    version = parse(text).version
    if 0 < running.version() < version and not running.reload():
        raise CommandError(
            f"nothing was changed, because corosync on {host_name()} cannot load version "
            f"{version} of corosync.conf without a restart: follow {Recipe.NOT_LOADED}"
        )


def with_next_version(text: str) -> str:
    """Return the corosync.conf ``text`` with its config_version raised for a new change.

    The new version exceeds those in /etc/pve/corosync.conf and /etc/corosync/corosync.conf.
    """
    versions = (version_of(encode(each)) for each in (tree_text(), host.conf_text()))
    return editing.raise_version(text, above=max(versions))


def _require_usable(text: str) -> None:
    used = this_host.text_in_use(CONF)
    missing = this_host.missing_on_host(encode(text), CONF.parent, used)
    problems = editing.new_problems(text, used.decode(errors="surrogateescape"))
    if found := problems or [*map(str, missing)]:
        raise CommandError(f"corosync would fail with this corosync.conf: {'; '.join(found)}")


def nodes_without_daemon() -> dict[int, str]:
    """Map node id to name for the nodes on which corosync is running but pmxcfs is not."""
    found = host.status()
    members = [] if found is None or refuses_writes(found) else found["members"]
    return {
        each["node_id"]: each["name"]
        for each in members
        if each["in_ring"] and not each["in_group"]
    }


def wait_until_on_host(text: str) -> None:
    """Wait until pmxcfs has installed corosync.conf ``text``, or a newer one, in /etc/corosync."""
    version = parse(text).version
    host.wait_until(
        lambda: version_of(encode(host.conf_text())) >= version,
        f"pmxcfs to write {CONF}",
        "to find out why, run journalctl -u pve-cluster -n 50",
        within_s=LOAD_TIMEOUT_S,
    )


def failover_s(text: str) -> float:
    """Return how long corosync is silent when it loses a node, as it does if one is removed."""
    conf = parse(text)
    times_ms = timeouts_of(conf)
    device_ms = conf.number("quorum.device.sync_timeout", 30_000) if conf.has_device else 0
    return (times_ms["token"] + times_ms["consensus"] + device_ms) / 1000


def wait_until_loaded(text: str) -> None:
    """Wait until corosync on all online nodes has loaded this version of corosync.conf.

    On timeout, the error names the nodes that have not loaded it.
    """
    version = parse(text).version
    names = {each.node_id: each.name for each in parse(text).hosts}
    began_s = reloaded_s = time.monotonic()
    skipped = nodes_without_daemon()
    is_refused = False
    is_announced = False
    while True:
        # A joining host has config_version 0, and reloads by itself.
        used = {
            key: value for key, value in running.versions_of_nodes().items() if key not in skipped
        }
        outdated = [name for key, name in names.items() if 0 < used.get(key, 0) < version]
        if used and not outdated and running.version() >= version:
            return
        if is_refused or time.monotonic() - began_s > LOAD_TIMEOUT_S + failover_s(text):
            raise CommandError(
                f"corosync has not loaded version {version} of corosync.conf on "
                f"{join_words(outdated or [host_name()])}. To find out why, check each affected "
                "host with pmxcfs-ctl explain and journalctl -u corosync"
            )
        if not used and not is_announced:
            is_announced = True
            notes.print("waiting for corosync to form a new membership ...")
        # A host may have got the file late.
        if used and time.monotonic() - reloaded_s > RELOAD_PERIOD_S:
            is_refused = not running.reload()
            reloaded_s = time.monotonic()
        time.sleep(host.POLL_S)


def load_or_roll_back(text: str, before: str, staying: AbstractSet[int]) -> None:
    """Wait until corosync loads a new corosync.conf, and restore the old one if that goes wrong.

    The change is rolled back, and CommandError raised, if the reload fails or disconnects a node in
    ``staying``. This runs under the lock, as the ``settle`` of ``publish``.

    Args:
        text: the new configuration, which has already been written to /etc/pve.
        before: the configuration that corosync has used until now.
        staying: the ids of the nodes that must still be corosync members after the reload.
    """
    try:
        wait_until_loaded(text)
        _check_ring(text, staying)
    except CommandError as failure:
        notes.print(f"{failure}\nRolling back ...")
        try:
            _revert(editing.raise_version(before, above=parse(text).version))
        except (CommandError, OSError) as error:
            raise CommandError(
                f"the old configuration could not be restored on all nodes: {error}\nThis host "
                f"has the old configuration in {CONF}: copy that file to the other hosts, and "
                "restart corosync on all of them"
            ) from None
        raise CommandError(
            "the change was reverted: corosync uses the old configuration again"
        ) from None


def _check_ring(text: str, staying: AbstractSet[int]) -> None:
    """Fail if a node has left corosync's membership after a configuration reload.

    ``text`` is the new corosync.conf. ``staying`` has the ids of the nodes that must still be
    members. The check also fails if this node has become read-only.
    """
    # This write to /etc/pve blocks until corosync has noticed any lost node.
    try:
        Mount(MOUNTPOINT).call(os.utime, TREE_CONF)
    except OSError:
        raise CommandError(f"{host_name()} became read-only with the new configuration") from None
    gone = staying - host.ring()
    if names := [each.name for each in parse(text).hosts if each.node_id in gone]:
        raise CommandError(
            f"corosync lost contact with {join_words(names)} after loading the new configuration"
        )


def _revert(text: str) -> None:
    """Restore the previous corosync.conf in the cluster after a failed change.

    ``text`` is the previous configuration, with a config_version above that of the failed one.
    """
    # This host's own copy comes first: the failed change may have made /etc/pve read-only.
    write_atomically(CONF, encode(text), 0o644)
    if not host.is_writable():
        running.reload()
        host.wait_until_writable(within_s=LOAD_TIMEOUT_S + failover_s(text))
    Mount(MOUNTPOINT).write(FileChange(COROSYNC_CONF, encode(tree_text()), encode(text)))
    wait_until_loaded(text)


def shortfall_after(before: str, after: str, online: AbstractSet[int]) -> str | None:
    """Say which votes the nodes ``online`` would lack with a new corosync.conf, if any.

    Forced quorum does not count, since it ends with a restart. Nor does a silent QDevice.
    """
    view = ClusterView(0, online, {}, query_corosync().device_votes, lambda *_: False)
    return quorum_shortfall(parse(before), parse(after), view, set())


def remove_vote(name: str) -> None:
    """Set a node's votes to 0 in corosync.conf, before an online node is deleted from that file.

    Without this step, the remaining nodes would still expect the vote of the removed node.

    Raises:
        CommandError: the cluster would lose quorum without the node's votes.
    """

    def edit(text: str) -> str:
        listed_host = parse(text).host(name)
        if listed_host is None or not listed_host.votes:
            return text
        new = editing.with_votes(text, name, 0)
        if shortfall := shortfall_after(text, new, host.ring()):
            remedy = "start the hosts that are down, or remove them: pmxcfs-ctl cluster remove NAME"
            if all(each.node_id in host.ring() for each in parse(text).hosts if each.votes):
                remedy = DEVICE_REMEDY if parse(text).has_device else "give the others more votes"
            raise CommandError(
                f"without {name} the cluster would become read-only: {shortfall}. First {remedy}"
            )
        return new

    if len(parse(current_conf()).hosts) > 1:
        change(edit)


def wait_until_removed() -> None:
    """Wait until this host, just removed from corosync.conf, is disconnected from the cluster.

    While it waits, the function repeatedly asks corosync on all nodes to reload. It returns when
    the local corosync sees no other member.
    """
    # Normally each daemon copies a new corosync.conf to /etc/corosync and triggers a reload. It
    # does neither if the new file no longer lists its host, hence the explicit reloads.

    def is_removed() -> bool:
        if all(each["is_this_node"] for each in host.present_members()):
            return True
        time.sleep(RELOAD_PERIOD_S / 2)
        running.reload()
        return False

    host.wait_until(
        is_removed,
        "the other nodes to drop this host",
        "before you try again, check the other nodes with pmxcfs-ctl status",
        within_s=host.DEFAULT_TIMEOUT_S + failover_s(host.conf_text()),
    )
