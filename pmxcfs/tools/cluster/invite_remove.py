"""``cluster invite`` and ``cluster remove``, which run on a node that stays in the cluster."""

import shlex
import sys
import time

from pmxcfs.conf.this_host import resolve
from pmxcfs.corosync import running
from pmxcfs.errors import CommandError
from pmxcfs.options import MOUNTPOINT, host_name
from pmxcfs.tools.client import query_corosync
from pmxcfs.tools.cluster import conf_update, editing, host
from pmxcfs.tools.cluster.editing import ConfError, parse
from pmxcfs.tools.cluster.host import KEY
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.output import command_with, out

NEW_KEY = "/root/authkey"


def invite(name: str, addresses: list[str], *, is_shown: bool) -> None:
    """Add a host to corosync's node list with zero votes, and print its invitation to join.

    The invitation contains the cluster's key. So if stdout is a terminal, the command fails unless
    ``is_shown`` (the ``--show`` option) is set.
    """
    if sys.stdout.isatty() and not is_shown:
        raise CommandError(
            "the invitation contains the cluster's key, so it is not shown on a terminal. Pipe "
            f"it: {command_with()} | ssh {shlex.quote(name)} pmxcfs-ctl cluster join --yes\n"
            f"To show it anyway: {command_with('--show')}"
        )

    def add(text: str) -> str:
        node = parse(text).host(name)
        if node is None:
            _check_addresses(addresses)
            return editing.with_node(text, name, addresses, is_invited=True)
        if node.addresses != tuple(addresses):
            known = " ".join(node.addresses)
            raise CommandError(
                f"{name} is already in the cluster with the address {known}. If its address has "
                "changed, remove the host before you invite it again: pmxcfs-ctl cluster remove "
                f"{name}"
            )
        return text

    if name == host_name():
        raise CommandError(f"{name} cannot invite itself: run this on a node of the cluster")
    try:
        text = conf_update.change(add)
    except ConfError as error:
        raise CommandError(f"{host_name()} cannot invite {name}: {error}") from None
    key = KEY.read_bytes() if KEY.exists() else b""
    cluster = parse(text)
    names_key = cluster.value("totem.keyfile") or cluster.value("totem.key")
    if cluster.is_encrypted and not key and not names_key:
        raise CommandError(
            f"{host_name()} has no {KEY} to put into the invitation: run this on another node"
        )
    guests = sorted(int(path.stem) for path in host.guest_files() if path.parts[-3] != name)
    invitation = Invitation(name, int(time.time()), text, key, tuple(guests))
    sys.stdout.write(invitation.encode())
    sys.stdout.flush()


def _check_addresses(addresses: list[str]) -> None:
    """Reject host names that do not resolve, because corosync would not start with them."""
    for address in addresses:
        if not resolve(address):
            raise ConfError(f"`{address}` is neither an IP address nor a resolvable host name")


def remove(name: str, *, assume_yes: bool) -> None:
    """Remove a host from the cluster, or revoke its invitation."""
    if name == host_name():
        raise CommandError("a host cannot remove itself: use pmxcfs-ctl cluster leave")
    if parse(conf_update.current_conf()).host(name) is None:
        out.print(f"{name} is not in the cluster.")
        return
    found = host.status()
    if found is not None and not found["quorum"]["quorate"]:
        _force_quorum(name, assume_yes=assume_yes)
    if any(member["name"] == name for member in host.present_members()):
        conf_update.remove_vote(name)
    conf_update.change(
        lambda text: editing.without_node(text, name) if parse(text).host(name) else text
    )
    out.print(
        f"{name} has been removed from the cluster. If that host is still up, run this on it: "
        "pmxcfs-ctl cluster leave"
    )
    if (MOUNTPOINT / "nodes" / name).exists():
        out.print(
            f"The removed host's files stay in {MOUNTPOINT}/nodes/{name} until you remove them."
        )
    _offer_new_key(name)


def _offer_new_key(removed: str) -> None:
    """Print the commands that replace the authkey, which the removed host still has."""
    text = conf_update.current_conf()
    if not parse(text).is_encrypted:
        return
    out.print(
        f"{removed} still has the cluster's key. If that host is no longer trusted, replace the "
        "key:"
    )
    others = [node.name for node in parse(text).hosts if node.name != host_name()]
    copying = [f"scp {NEW_KEY} {shlex.quote(other)}:{KEY.parent}/" for other in others]
    for command in (
        f"corosync-keygen -k {NEW_KEY}",
        *copying,
        f"mv {NEW_KEY} {KEY.parent}/",
        "corosync-cfgtool -R",
    ):
        out.print(f"    {command}")


def _force_quorum(name: str, *, assume_yes: bool) -> None:
    """Lower the expected votes to regain quorum, so that an offline host can be removed.

    The operator must first confirm that the host ``name`` is switched off.
    """
    votes = query_corosync().votes
    if votes is None:
        raise CommandError(
            f"corosync is not running on {host_name()}: to find out why, run pmxcfs-ctl explain"
        )
    command = ("corosync-quorumtool", "-e", str(votes["present"]))
    host.require_confirmation(
        f"{host_name()} has no quorum: it has {votes['present']} of {votes['expected']} votes. "
        f"`{' '.join(command)}` will be run to force quorum if you confirm. If {name} is still "
        f"running, this causes a split brain, and one side's changes will be lost. Is {name} "
        "switched off?",
        assume_yes=assume_yes,
    )
    running.run_tool(*command)
    host.wait_until_writable()
