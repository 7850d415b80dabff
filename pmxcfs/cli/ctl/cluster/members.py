"""Changes the list of a cluster's hosts on one of its nodes."""

import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from pmxcfs.cli.ctl.client import votes_in
from pmxcfs.cli.ctl.cluster import changes, host
from pmxcfs.cli.ctl.cluster.host import KEY, TREE_CONF, VerbError
from pmxcfs.cli.ctl.cluster.invitation import Invitation
from pmxcfs.cli.output import notes, out
from pmxcfs.conf import editing as conf
from pmxcfs.conf.rules import is_encrypted
from pmxcfs.options import MOUNTPOINT

EDITOR = "editor"
"""Debian's command for the editor that its user has chosen."""

NEW_KEY = "/root/authkey"


def invite(name: str, addresses: list[str], *, is_shown: bool) -> None:
    """Add a host without a vote, and print what it needs to join.

    Raises:
        VerbError: the host cannot be added, or the key would be shown on a terminal.
    """
    if sys.stdout.isatty() and not is_shown:
        raise VerbError(
            "the invitation has the cluster's key, which is not shown on a terminal: add "
            f"`| ssh {name} pmxcfs-ctl cluster join --yes`, or --show"
        )

    def add(text: str) -> str:
        node = conf.node_called(text, name)
        if node is None:
            return conf.with_node(text, name, addresses, votes=0)
        if node.addresses != tuple(addresses):
            known = " ".join(node.addresses)
            raise VerbError(
                f"{name} is in the cluster with the address {known}. If it has another one now: "
                f"pmxcfs-ctl cluster remove {name}, then invite it again"
            )
        return text

    text = changes.change(add)
    has_key = conf.parsed(text).value("totem.crypto_cipher") not in (None, "none")
    key = KEY.read_bytes() if has_key or KEY.exists() else b""
    invitation = Invitation(name, int(time.time()), text, key, changes.guests(except_on=name))
    sys.stdout.write(invitation.encode())
    sys.stdout.flush()


def remove(name: str, *, is_agreed: bool) -> None:
    """Take a host out of the list, or take back its invitation.

    Raises:
        VerbError: it is this host, or the cluster has no quorum and is to have none.
    """
    if name == host.name():
        raise VerbError("this is the host itself: pmxcfs-ctl cluster leave takes it out")
    if conf.node_called(changes.present(), name) is None:
        out.print(f"{name} is not in the cluster.")
        return
    found = host.status()
    if found is not None and not found["quorum"]["quorate"]:
        _win_quorum(name, is_agreed=is_agreed)
    if _is_present(name):
        changes.take_vote(name)
    changes.change(
        lambda text: conf.without_node(text, name) if conf.node_called(text, name) else text
    )
    out.print(f"{name} is out of the cluster. If it still runs: pmxcfs-ctl cluster leave there.")
    if (MOUNTPOINT / "nodes" / name).exists():
        out.print(f"Its files stay in {MOUNTPOINT}/nodes/{name} until you remove them.")
    _offer_new_key(name)


def _offer_new_key(removed: str) -> None:
    """Say how to replace the key, which a removed host still has."""
    text = changes.present()
    if not is_encrypted(conf.parsed(text)):
        return
    out.print(f"{removed} still has the cluster's key. If others can use it, replace the key:")
    others = [node.name for node in conf.nodes_in(text) if node.name != host.name()]
    copying = [f"scp {NEW_KEY} {shlex.quote(other)}:{KEY.parent}/" for other in others]
    for command in (
        f"corosync-keygen -k {NEW_KEY}",
        *copying,
        f"mv {NEW_KEY} {KEY.parent}/",
        "corosync-cfgtool -R",
    ):
        out.print(f"    {command}")


def _is_present(name: str) -> bool:
    found = host.status()
    members = [] if found is None else found["members"]
    return any(member["name"] == name and member["in_ring"] for member in members)


def _win_quorum(name: str, *, is_agreed: bool) -> None:
    """Give the remaining hosts quorum, after asking whether the removed one is really off."""
    votes = votes_in(host.tool("corosync-quorumtool", "-s"))
    if votes is None:
        raise VerbError("corosync does not run here: pmxcfs-ctl explain says why")
    command = ("corosync-quorumtool", "-e", str(votes["present"]))
    host.agree(
        f"This node has no quorum: it has {votes['present']} of {votes['expected']} votes. "
        f"`{' '.join(command)}` lets it decide alone. If {name} still runs, changes on one of the "
        f"two sides will be lost. Is {name} switched off?",
        is_agreed=is_agreed,
    )
    host.tool(*command)
    host.wait_until_writable()


def edit(*, is_agreed: bool) -> None:
    """Let the operator edit a copy of the cluster's corosync.conf, check it, and put it in use.

    Raises:
        VerbError: the text cannot be used, or somebody else has changed it meanwhile.
    """
    before = changes.present()
    with tempfile.TemporaryDirectory(prefix="pmxcfs-") as directory:
        draft = Path(directory, "corosync.conf")
        draft.write_text(before, errors="surrogateescape")
        while True:
            _open_editor(draft)
            after = draft.read_text(errors="surrogateescape")
            if after == before:
                out.print("nothing was changed")
                return
            found = conf.flaws(after) or conf.only_at_start(before, after)
            if not found:
                break
            for sentence in found:
                notes.print(f"{sentence}.")
            if is_agreed:
                raise VerbError("nothing was changed")
            host.agree("Edit it again?", is_agreed=False)

    def replace(now: str) -> str:
        if now != before:
            raise VerbError("somebody else has changed corosync.conf meanwhile: edit it again")
        return after

    text = changes.change(replace)
    out.print(f"corosync uses version {conf.parsed(text).version} of {TREE_CONF}.")


def _open_editor(path: Path) -> None:
    program = os.environ.get("VISUAL") or os.environ.get("EDITOR") or EDITOR
    try:
        subprocess.run([*shlex.split(program), str(path)], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise VerbError(f"the editor {program} failed, nothing was changed: {error}") from None
