"""``cluster invite`` and ``cluster remove``, which run on a node that stays in the cluster."""

import shlex
import sys
import time

from pmxcfs.advice import Recipe
from pmxcfs.conf import editing
from pmxcfs.conf.editing import ConfError, parse
from pmxcfs.conf.this_host import resolve
from pmxcfs.corosync import running
from pmxcfs.errors import CommandError
from pmxcfs.options import MOUNTPOINT, host_name
from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.diagnosis.corosync_probes import query_corosync
from pmxcfs.tools.executor.dialogue import ask_yes_no
from pmxcfs.tools.output import command_with, join_words, out
from pmxcfs.tools.system import host
from pmxcfs.tools.system.host import KEY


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
        _force_quorum(assume_yes=assume_yes)
    was_forced = _is_forced()

    def keep_quorum() -> None:
        if was_forced:  # a reload ends that, even if other hosts are still missing
            _expect_present_votes()

    if any(member["name"] == name for member in host.present_members()):
        conf_update.remove_vote(name)
    conf_update.change(
        lambda text: editing.without_node(text, name) if parse(text).host(name) else text,
        after_reload=keep_quorum,
    )
    out.print(
        f"{name} has been removed from the cluster. If that host is still up, run this on it: "
        "pmxcfs-ctl cluster leave"
    )
    if was_forced and _is_forced():
        out.print("Quorum is still forced, since other hosts are missing: keep them powered off.")
    if (MOUNTPOINT / "nodes" / name).exists():
        out.print(
            f"The removed host's files stay in {MOUNTPOINT}/nodes/{name} until you remove them."
        )
    if parse(conf_update.current_conf()).is_encrypted:
        out.print(
            f"{name} still has the cluster's key. If that host is no longer trusted, follow "
            f"{Recipe.REPLACE_KEY}"
        )


def _force_quorum(*, assume_yes: bool) -> None:
    """Lower the expected votes to regain quorum, so that an offline host can be removed.

    The operator must first confirm that all absent hosts are switched off.
    """
    votes = query_corosync().votes
    if votes is None:
        raise CommandError(
            f"corosync is not running on {host_name()}: to find out why, run pmxcfs-ctl explain"
        )
    present = {member["name"] for member in host.present_members()} | {host_name()}
    hosts = parse(conf_update.current_conf()).hosts
    absent = join_words([each.name for each in hosts if each.name not in present and each.votes])
    question = (
        f"{host_name()} has no quorum: it has {votes['present']} of {votes['expected']} votes, so "
        "quorum has to be forced. A host that is still running then causes a split brain, and "
        f"one side's changes will be lost. Have you powered off {absent}?"
    )
    if not (assume_yes or ask_yes_no(question)):
        raise CommandError(f"nothing was changed. {question} If so, pass --yes")
    _expect_present_votes()
    host.wait_until_writable()


def _is_forced() -> bool:
    votes = query_corosync().votes
    listed = sum(each.votes for each in parse(conf_update.current_conf()).hosts)
    return votes is not None and votes["expected"] < listed


def _expect_present_votes() -> None:
    corosync = query_corosync()
    votes = corosync.votes
    if votes is None or "Quorate" in corosync.flags:
        return
    if parse(conf_update.current_conf()).has_device and not corosync.device_votes:
        # corosync never expects fewer votes than those of the members and the device together.
        running.run_tool("corosync-cmapctl", "-s", "quorum.device.votes", "u32", "0")
    running.run_tool("corosync-quorumtool", "-e", str(votes["present"]))
    host.wait_until_writable()
