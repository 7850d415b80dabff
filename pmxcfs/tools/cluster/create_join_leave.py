"""``cluster create``, ``cluster join`` and ``cluster leave``, which run on the affected host.

Each step is idempotent, so that a subcommand can be run again after any interruption.
"""

import os
import shlex
import shutil
import signal
import subprocess
import time
import uuid
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import editing, this_host
from pmxcfs.core.corosync_conf.editing import encode, parse
from pmxcfs.core.corosync_conf.identity import cluster_of
from pmxcfs.core.corosync_conf.parser import Configuration, Host, settings_of
from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import CLUSTER_NAME
from pmxcfs.core.host.files import make_private_directories, write_atomically
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, STATE_DIR, host_name
from pmxcfs.core.terminal.output import join_words, notes, out, plural
from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.executor.dialogue import require_confirmation
from pmxcfs.tools.executor.run import Job, execute
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.system import host, ping_check
from pmxcfs.tools.system.host import CONF, COROSYNC, KEY, PMXCFS, TREE_CONF
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.state_names import GUESTS_TO_JOIN

CLOCK_SKEW_S_MAX = 60
JOIN_TIMEOUT_S = 40.0
EXTRACT_DIR = "/root/before-join"


def create(cluster: str, address: str | None) -> None:
    """Create a cluster with this host as its only node. The host keeps its files."""
    host.start_if_stopped()
    text = conf_update.tree_text()
    if not text or parse(text).is_sample:
        address = address or host.own_address()
        if not this_host.has_address(address):
            raise CommandError(
                f"no interface of this host has the address {address}. To list this host's "
                "addresses, run: ip address"
            )
        text = editing.with_node(
            editing.template(cluster, uuid.uuid4().hex), host_name(), [address]
        )
        if parse(text).is_sample:
            raise CommandError(
                f"other hosts cannot reach {address}. Specify another of this host's addresses: "
                f"pmxcfs-ctl cluster create {shlex.quote(cluster)} --address ADDRESS"
            )
        if found := editing.new_problems(text):
            raise CommandError("; ".join(found))
        write_atomically(KEY, os.urandom(host.KEY_BYTES), 0o400)  # corosync.conf needs the key
        conf_update.publish(conf_update.tree_text(), text)
    elif (known := parse(text).value("totem.cluster_name")) != cluster:
        raise CommandError(
            f"this host is already in the cluster {known}: leave it first with pmxcfs-ctl cluster "
            "leave"
        )
    if len(parse(text).hosts) == 1:
        _restart_with(text)
    host.wait_until_writable()
    out.print(
        f"{host_name()} is the first node of the cluster {cluster}. To add a host, run this on "
        "the new host:"
    )
    member = parse(text).hosts[0].address
    out.print(f"    ssh {member} pmxcfs-ctl cluster invite NAME ADDRESS | pmxcfs-ctl cluster join")


def join(invitation: Invitation, *, assume_yes: bool, is_forced: bool) -> None:
    """Join the cluster that issued an invitation. The cluster's /etc/pve replaces this host's.

    ``is_forced`` skips the check that the cluster's corosync packets reach this host. It also skips
    the wait for hosts that were invited earlier.
    """
    cluster = parse(invitation.conf)
    me = host_name()
    node = cluster.host(invitation.node)
    assert node is not None, "the invitation's corosync.conf must list the invited host"
    _refuse_member_of_another(invitation.conf)
    _check_host(invitation, cluster, node)
    name = cluster.value("totem.cluster_name")
    kept = None
    # corosync exits if its config_version is lower than the other nodes', unless it is 0. The host
    # then receives the cluster's current corosync.conf together with the rest of /etc/pve.
    text = editing.with_version(invitation.conf, 0)
    if not _is_already_configured(invitation.conf, text):
        own = {} if _is_same_cluster(host.conf_text(), text) else _own_guests()
        if taken := sorted(int(path.stem) for path in own if int(path.stem) in invitation.guests):
            numbers = ", ".join(map(str, taken))
            raise CommandError(
                f"the cluster already has guests with the VMIDs {numbers}. Give this host's "
                f"guests unused VMIDs (mv OLD.conf NEW.conf below {MOUNTPOINT}/nodes/{me}), then "
                f"run: {ping_check.invite_command(cluster, node)}"
            )
        question = f"Add this host, {me}, to the cluster {name}?"
        question += f" The cluster's files will replace those in {MOUNTPOINT}."
        if own:
            question += (
                f" {plural(len(own), 'guest')} of this host will be copied into the cluster."
            )
        override = (
            f"{ping_check.invite_command(cluster, node)} --yes{' --force' if is_forced else ''}"
        )
        require_confirmation(question, assume_yes=assume_yes, override=override)
        if not is_forced:
            ping_check.wait_for_turn(cluster, node)
        _save_guests(own)
        host.systemctl("stop", PMXCFS, COROSYNC)
        kept = host.set_database_aside()
        if invitation.key:
            write_atomically(KEY, invitation.key, 0o400)
        write_atomically(CONF, encode(text), 0o644)
    host.systemctl("start", COROSYNC, PMXCFS)
    again = (
        "\nIf the cluster has changed since the invitation was created, join with a new one: "
        f"{ping_check.invite_command(cluster, node)}"
    )
    host.wait_until_writable(again, within_s=JOIN_TIMEOUT_S)
    conf_update.change(lambda now: _with_vote(now, me))
    _copy_guests_to_cluster()
    if kept is not None:
        out.print(f"To get this host's previous files back: pmxcfs-db extract {kept} {EXTRACT_DIR}")
    out.print(f"{me} is a node of the cluster {name}.")


def _refuse_member_of_another(invited_to: str) -> None:
    """Fail if this host already belongs to a different cluster that has other nodes.

    ``invited_to`` is the corosync.conf of the cluster that this host is about to join.
    """
    text = conf_update.tree_text() or host.conf_text()
    own = settings_of(encode(text))
    me = this_host.own_host(own.hosts)
    others = [each.name for each in own.hosts if each != me and not each.is_invited]
    if me is not None and others and not _is_same_cluster(text, invited_to):
        raise CommandError(
            f"{host_name()} is a node of another cluster, {own.value('totem.cluster_name')}, with "
            f"{join_words(others)}. Leave that cluster first: pmxcfs-ctl cluster leave"
        )


def leave(*, assume_yes: bool) -> None:
    """Leave the cluster. This host then runs standalone, with a copy of /etc/pve."""
    me = host_name()
    found = host.status()
    if found is not None and found["forced_local"]:  # left running by an interrupted leave
        with suppress(ProcessLookupError):
            os.kill(found["pid"], signal.SIGTERM)
        host.wait_until(
            lambda: not host.is_mounted(), "pmxcfs to exit", "to see its process, run ps -C pmxcfs"
        )
    host.start_if_stopped()
    text = conf_update.current_conf() if TREE_CONF.exists() else ""
    if not text:
        _remove_corosync_state()
        out.print(f"{me} is not in a cluster.")
        return
    _remove_from_node_list(text, me, assume_yes=assume_yes)
    host.systemctl("stop", PMXCFS, COROSYNC)
    _remove_conf_from_tree()
    _remove_corosync_state()
    host.systemctl("start", PMXCFS)
    out.print(
        f"{me} is not in a cluster. Its copies of the other nodes' files are in {MOUNTPOINT}/nodes."
    )


def _remove_from_node_list(text: str, me: str, *, assume_yes: bool) -> None:
    """Remove this host (``me``) from corosync.conf, and wait until the other nodes disconnect it.

    ``text`` is the current corosync.conf. If it lists this host and others, the operator is asked
    first, unless ``assume_yes`` is set. Without quorum, the operator is asked too, but nothing is
    removed or awaited. The command to run on another node is printed instead.
    """
    is_listed = parse(text).host(me) is not None and len(parse(text).hosts) > 1
    found = host.status()
    if is_listed and found is not None and found["quorum"]["quorate"]:
        question = f"Remove {me} from its cluster? It will keep a copy of /etc/pve."
        require_confirmation(question, assume_yes=assume_yes)
        conf_update.remove_vote(me)
        conf_update.change(lambda now: editing.without_node(now, me), waits_for_reload=False)
    elif is_listed:
        question = f"{me} has no quorum, so it cannot tell the other nodes it is leaving. Continue?"
        require_confirmation(question, assume_yes=assume_yes)
        notes.print(
            "to finish leaving the cluster, run this on one of the other nodes: pmxcfs-ctl "
            f"cluster remove {me}"
        )
        return
    conf_update.wait_until_removed()


def _check_host(invitation: Invitation, cluster: Configuration, node: Host) -> None:
    """Raise CommandError if this host's name, network, files or clock do not allow it to join.

    Args:
        invitation: the output of ``cluster invite``, which names the host that may join.
        cluster: the cluster's corosync.conf, parsed from the invitation.
        node: the invited host's entry in that corosync.conf.
    """
    if invitation.node != host_name():
        raise CommandError(
            f"the invitation is for {invitation.node}, but this is {host_name()}. Get one for "
            f"this host: {ping_check.invite_command(cluster, Host(host_name(), 0, ('ADDRESS',)))}"
        )
    for address in node.addresses:
        if not this_host.has_address(address):
            raise CommandError(
                f"no interface of this host has the address {address}, which corosync.conf lists "
                f"for {node.name}. Invite this host again with the correct address, after running "
                f"this on a cluster node: pmxcfs-ctl cluster remove {node.name}"
            )
    others = [each for each in cluster.hosts if each != node]
    for address in (address for each in others for address in each.addresses):
        if not this_host.resolve(address):
            raise CommandError(f"{node.name} cannot resolve {address}: add it to /etc/hosts")
    has_key = bool(invitation.key)
    if problems := this_host.missing_on_host(encode(invitation.conf), CONF.parent, has_key=has_key):
        raise CommandError(f"corosync would not start on {node.name}: {problems[0]}")
    if others and all(
        host.is_unreachable(address) for each in others for address in each.addresses
    ):
        names = ", ".join(f"{each.name} ({' '.join(each.addresses)})" for each in others)
        raise CommandError(
            f"traffic from this host does not reach {names}: check this host's IP addresses and "
            "routes"
        )
    behind_s = invitation.made_s - time.time()
    if behind_s > CLOCK_SKEW_S_MAX:
        raise CommandError(
            f"this host's clock is {behind_s:.0f} s behind the cluster's. Correct the clock "
            "first: timedatectl set-ntp true"
        )


def _restart_with(text: str) -> None:
    """Install ``text`` as corosync.conf and restart corosync and pmxcfs, unless already done."""
    found = host.status()
    version = parse(text).version
    is_used = host.conf_text() == text and running.version() == version
    if is_used and found is not None and found["mode"] == "cluster":
        return
    write_atomically(CONF, encode(text), 0o644)
    host.systemctl("restart", COROSYNC, PMXCFS)


def _with_vote(text: str, name: str) -> str:
    node = parse(text).host(name)
    return editing.with_votes(text, name, 1) if node is not None and not node.votes else text


def _is_already_configured(invited_to: str, first_text: str) -> bool:
    """Whether an earlier, interrupted ``cluster join`` has already set this host up.

    This is assumed if the host has a config.db, and a corosync.conf for the cluster that it is
    joining. That file must equal ``first_text``, or be at least as new as ``invited_to``.

    Args:
        invited_to: the cluster's corosync.conf, as given in the invitation.
        first_text: the same text with config_version 0. A joining host starts with this file.
    """
    text = host.conf_text()
    if not (STATE_DIR / DATABASE_NAME).exists() or not _is_same_cluster(text, invited_to):
        return False
    # Apart from first_text, a file older than the invitation is left over from an earlier
    # membership in the cluster, and would make corosync exit.
    return text == first_text or parse(text).version >= parse(invited_to).version


def _is_same_cluster(one: str, other: str) -> bool:
    """Whether two versions of corosync.conf describe the same cluster."""
    first, second = cluster_of(encode(one)), cluster_of(encode(other))
    if first is None or second is None:
        return False
    if first.uuid or second.uuid:
        return first.uuid == second.uuid
    return first.name == second.name and not first.is_different_from(second)


SAVED_GUESTS_DIR = STATE_DIR / GUESTS_TO_JOIN
"""The directory that holds this host's guest configurations while it joins a cluster."""


def _own_guests() -> dict[Path, bytes]:
    """Read the configuration files of this host's guests, keyed by path below nodes/NAME."""
    home = MOUNTPOINT / "nodes" / host_name()
    return {path.relative_to(home): path.read_bytes() for path in host.guest_files(host_name())}


def _save_guests(guests: dict[Path, bytes]) -> None:
    for path, content in guests.items():
        make_private_directories((SAVED_GUESTS_DIR / path).parent)
        write_atomically(SAVED_GUESTS_DIR / path, content)


def _copy_guests_to_cluster() -> None:
    """Copy this host's VM and container configurations into /etc/pve, after joining a cluster.

    They were saved to a local directory before the join. Each saved file is deleted once it has
    been copied.
    """
    home = MOUNTPOINT / "nodes" / host_name()
    for path in sorted(SAVED_GUESTS_DIR.glob("*/*.conf")):
        target = home / path.relative_to(SAVED_GUESTS_DIR)
        content = path.read_bytes()
        if target.exists() and target.read_bytes() != content:
            notes.print(
                f"the cluster already has {target}, with different content: this host's version "
                f"is kept in {path}"
            )
            continue
        change = FileChange(bytes(target.relative_to(MOUNTPOINT)), None, content)
        execute(Plan([change]), Job(CLUSTER_NAME), Mount(MOUNTPOINT))
        path.unlink()
    if SAVED_GUESTS_DIR.exists() and not list(SAVED_GUESTS_DIR.glob("*/*.conf")):
        shutil.rmtree(SAVED_GUESTS_DIR)


def _remove_conf_from_tree() -> None:
    """Remove the cluster's id and corosync.conf, by briefly running the daemon in local mode."""
    program = shutil.which("pmxcfs")
    if program is None:
        raise CommandError("the program pmxcfs is not in the PATH")
    silent = subprocess.DEVNULL  # hide the expected warning about local mode
    daemon = subprocess.Popen([program, "-l", "-f"], stdin=silent, stdout=silent, stderr=silent)
    try:
        host.wait_until(
            host.is_writable,
            "pmxcfs to start in local mode",
            "to find out why, run pmxcfs-ctl explain",
        )
        # The id goes first: without corosync.conf, a repeated ``leave`` would not come here.
        with suppress(FileNotFoundError, IsADirectoryError):
            (MOUNTPOINT / "cluster-id").unlink()
        TREE_CONF.unlink(missing_ok=True)
    finally:
        daemon.terminate()
        daemon.wait()


def _remove_corosync_state() -> None:
    """Remove corosync's configuration, key and state."""
    for path in (CONF, KEY, *host.STATE.glob("*")):
        path.unlink(missing_ok=True)
    running.run_tool("systemctl", "reset-failed", COROSYNC)
