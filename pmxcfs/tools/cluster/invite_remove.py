"""``cluster invite`` and ``cluster remove``, which run on a node that stays in the cluster."""

import shlex
import sys
import time

from pmxcfs.core.advice import Recipe
from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import editing
from pmxcfs.core.corosync_conf.editing import ConfError, parse
from pmxcfs.core.corosync_conf.this_host import resolve
from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, host_name
from pmxcfs.core.terminal.output import command_with, join_words, out
from pmxcfs.tools.cluster import conf_update
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.executor.dialogue import ask_yes_no, require_confirmation
from pmxcfs.tools.explain.corosync_probes import query_corosync
from pmxcfs.tools.system import host, peers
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


def remove(name: str | None, *, removes_device: bool, assume_yes: bool) -> None:
    """Remove a host or its invitation, the quorum device, or both in one change."""
    if name == host_name():
        raise CommandError("a host cannot remove itself: use pmxcfs-ctl cluster leave")
    before = conf_update.current_conf()
    if name and parse(before).host(name) is None:
        out.print(f"{name} is not in the cluster.")
        name = None
    if removes_device and not parse(before).has_device:
        out.print("The cluster has no QDevice.")
        removes_device = False
    if not (name or removes_device):
        return

    def edit(text: str) -> str:
        text = editing.without_device(text) if removes_device else text
        return editing.without_node(text, name) if name and parse(text).host(name) else text

    found = host.status()
    lacks_quorum = found is not None and not found["quorum"]["quorate"]
    is_online = any(member["name"] == name for member in host.present_members())
    if is_online and removes_device:
        raise CommandError(f"{name} is online: first remove the QDevice alone, and then the host")
    _require_lasting_quorum(before, edit(before), name, is_forced=lacks_quorum or _is_forced())
    if removes_device:
        require_confirmation("Remove the QDevice from the cluster?", assume_yes=assume_yes)
    if lacks_quorum:
        _force_quorum(assume_yes=assume_yes)
    was_forced = _is_forced()

    def keep_quorum() -> None:
        if was_forced:  # a reload ends that, even if other hosts are still missing
            _expect_present_votes()

    if name and is_online:
        conf_update.remove_vote(name)
    after = conf_update.change(edit, after_reload=keep_quorum)
    if removes_device:
        out.print(
            "The QDevice has been removed from the cluster. Run this on every node: systemctl "
            "disable --now corosync-qdevice"
        )
    if name:
        _report_removed(name)
    if was_forced and (shortfall := conf_update.shortfall_after(after, after, host.ring())):
        out.print(
            "Quorum is still forced, since other hosts are missing: keep them powered off, and "
            f"remove them too. Otherwise, after a restart, {shortfall}."
        )
    elif parse(after).has_device and len(parse(after).hosts) == 1:
        out.print(
            f"{host_name()} is the only node, and becomes read-only whenever the QDevice fails. To "
            f"prevent that, follow {Recipe.REMOVE_DEVICE}"
        )


def _require_lasting_quorum(before: str, after: str, name: str | None, *, is_forced: bool) -> None:
    """Refuse a removal after which the cluster would be read-only, now or after a restart.

    With forced quorum, dead hosts are removed one at a time, so those that remain count as online.
    """
    listed = {each.node_id for each in parse(after).hosts}
    online = listed if is_forced else listed & host.ring()
    shortfall = conf_update.shortfall_after(before, after, online)
    if shortfall is None:
        return
    if conf_update.shortfall_after(before, after, listed) is None:
        absent = [each.name for each in parse(after).hosts if each.node_id not in online]
        remedy = f"start {join_words(absent)}, or remove what is dead: pmxcfs-ctl cluster remove"
        remedy += " NAME" if name else " --qdevice NAME"
    elif parse(after).has_device and not query_corosync().device_votes:
        remedy = conf_update.DEVICE_REMEDY
    else:
        remedy = "correct the votes, or expected_votes, with pmxcfs-ctl cluster edit"
    raise CommandError(
        f"nothing was changed, because without {name or 'the QDevice'} the cluster would be "
        f"read-only, at the latest after a restart: {shortfall}. First {remedy}"
    )


def _report_removed(name: str) -> None:
    out.print(
        f"{name} has been removed from the cluster. If that host is still up, run this on it: "
        "pmxcfs-ctl cluster leave"
    )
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

    The operator must first confirm that all absent hosts are switched off. Fail if one of them
    answers.
    """
    votes = query_corosync().votes
    if votes is None:
        raise CommandError(
            f"corosync is not running on {host_name()}: to find out why, run pmxcfs-ctl explain"
        )
    present = {member["name"] for member in host.present_members()} | {host_name()}
    hosts = parse(conf_update.current_conf()).hosts
    absent = {
        each.name: each.addresses for each in hosts if each.name not in present and each.votes
    }
    if answering := peers.answering(absent):
        name, address = min(answering.items())
        raise CommandError(
            f"nothing was changed. {host_name()} has no quorum, but {name} answers at {address}, "
            "so forcing quorum could cause a split brain. Run pmxcfs-ctl explain on that host, or "
            "power it off"
        )
    question = (
        f"{host_name()} has no quorum: it has {votes['present']} of {votes['expected']} votes, so "
        "quorum has to be forced. A host that is still running then causes a split brain, and "
        f"one side's changes will be lost. Have you powered off {join_words([*absent])}?"
    )
    if absent and not (assume_yes or ask_yes_no(question)):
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
