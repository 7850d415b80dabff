"""The subcommands of ``pmxcfs-ctl cluster``, with their help."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import RUN_DIR, host_name
from pmxcfs.core.terminal.help import grouped_by_task
from pmxcfs.core.terminal.output import ShowSecrets, out
from pmxcfs.tools.cluster import create_join_leave, invite_remove
from pmxcfs.tools.cluster import edit as editor
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.system import host
from pmxcfs.tools.system.c_daemon.verbs import FOOTNOTE, INSTEAD, require_our_daemon
from pmxcfs.tools.system.client import ask

ABOUT = """Create a cluster, and add, change and remove hosts.

Every command can be interrupted and run again: it continues where it stopped. On Proxmox VE,
use pvecm instead: only edit and create --anew work there.

\b
To form a cluster of two hosts:
  node1# pmxcfs-ctl cluster create demo
  node2# ssh node1 pmxcfs-ctl cluster invite node2 10.97.0.2 | pmxcfs-ctl cluster join
"""

INVITATION_BYTES_MAX = 16 << 20

TASKS = {
    "Form a cluster": ("create", "invite", "join"),
    "Change it": ("edit", "remove", "leave"),
}
NEED_OUR_DAEMON = [verb.split()[1] for verb in INSTEAD if verb.startswith("cluster ")]

app = typer.Typer(
    name="cluster",
    cls=grouped_by_task(TASKS, NEED_OUR_DAEMON, FOOTNOTE),
    help=ABOUT,
    no_args_is_help=True,
    rich_markup_mode=None,
)

AssumeYes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


@app.command()
def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The cluster's name.")] = "",
    address: Annotated[
        str | None,
        typer.Option(metavar="ADDRESS", help="The IP address to use, if this host has several."),
    ] = None,
    is_anew: Annotated[
        bool,
        typer.Option(
            "--anew",
            help=(
                "On a newly joined node: stop waiting to receive the cluster's files, and start "
                "the cluster with this node's files instead."
            ),
        ),
    ] = False,
) -> None:
    """Make this host the first node of a cluster.

    The host keeps its files. corosync is configured, gets a new key, and is restarted.

    \b
    Example:
      pmxcfs-ctl cluster create demo
    """
    require_our_daemon("cluster create")
    host.require_root()
    if is_anew:
        was_new = ask(RUN_DIR, "found")["found"]
        out.print(
            "The cluster starts with the files in this node's /etc/pve."
            if was_new
            else _NOT_NEW_MESSAGE
        )
        return
    host.refuse_on_proxmox("pvecm create")
    if not name:
        raise CommandError("give the cluster a name: pmxcfs-ctl cluster create NAME")
    host.require_corosync()
    create_join_leave.create(name, address)


_NOT_NEW_MESSAGE = (
    "Nothing was changed: --anew only works on a newly joined node that has quorum and is still "
    "waiting for the cluster's files. For this node's state, run pmxcfs-ctl explain"
)


@app.command()
def invite(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The new host's name.")],
    addresses: Annotated[
        list[str],
        typer.Argument(metavar="ADDRESS...", help="The new host's address on each corosync link."),
    ],
    is_shown: Annotated[
        bool, typer.Option("--show", help="Print the invitation even on a terminal.")
    ] = False,
) -> None:
    """Print an invitation with which a new host can join.

    The host is added to the node list without a vote, so an unused invitation does not affect
    quorum. If the host is already listed, as when you replace it, the list is not changed. The
    invitation contains the cluster's key: anyone who has it can become root on all nodes.

    \b
    Example, on the new host:
      ssh node1 pmxcfs-ctl cluster invite node2 10.97.0.2 | pmxcfs-ctl cluster join
    """
    host.require_root()
    host.refuse_on_proxmox("pvecm add, on the new host")
    invite_remove.invite(name, addresses, is_shown=is_shown)


@app.command()
def join(
    assume_yes: AssumeYes = False,
    is_forced: Annotated[
        bool,
        typer.Option(
            "--force", help="Skip the check that the cluster's nodes can reach this host."
        ),
    ] = False,
) -> None:
    """Make this host join a cluster, with an invitation from standard input.

    The cluster's /etc/pve replaces this host's, which is backed up in the database's directory. The
    host's own guests are copied into the cluster. Several hosts can join at the same time.

    \b
    Example:
      ssh node1 pmxcfs-ctl cluster invite node2 10.97.0.2 | pmxcfs-ctl cluster join
    """
    require_our_daemon("cluster join")
    host.require_root()
    host.refuse_on_proxmox("pvecm add")
    host.require_corosync()
    if sys.stdin.isatty():
        raise CommandError(
            f"pipe an invitation into this command: ssh MEMBER pmxcfs-ctl cluster invite "
            f"{host_name()} ADDRESS | pmxcfs-ctl cluster join"
        )
    with sys.stdin.buffer as pipe:
        text = pipe.read(INVITATION_BYTES_MAX).decode(errors="replace")
    create_join_leave.join(Invitation.decode(text), assume_yes=assume_yes, is_forced=is_forced)


@app.command()
def edit(
    assume_yes: AssumeYes = False,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            metavar="FILE",
            help="Read the new configuration from FILE (- for standard input).",
        ),
    ] = None,
    is_dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only validate; exit with status 1 on errors or warnings."),
    ] = False,
    is_forced: Annotated[
        bool,
        typer.Option(
            "--force", help="Apply the configuration even if the cluster would lose quorum."
        ),
    ] = False,
    is_local: Annotated[
        bool,
        typer.Option(
            "--local",
            help="Edit only this host's corosync.conf. Use this if no node is writable.",
        ),
    ] = False,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Edit the cluster's corosync.conf.

    You edit a copy, and see the diff. The new configuration is tested with this host's corosync in
    an isolated network namespace, and checked against the nodes that are online. You are asked to
    confirm likely mistakes, risky timeouts and restarts. Then config_version is incremented, and
    all nodes reload. If that fails, the change is rolled back.

    \b
    Examples:
      EDITOR=nano pmxcfs-ctl cluster edit
      pmxcfs-ctl cluster edit --file new.conf --dry-run
    """
    host.require_root()
    editor.edit(editor.EditOptions(file, is_dry_run, is_local, assume_yes, is_forced))


@app.command()
def remove(
    name: Annotated[str | None, typer.Argument(metavar="[NAME]", help="The host's name.")] = None,
    removes_device: Annotated[
        bool, typer.Option("--qdevice", help="Remove the QDevice, alone or with a dead host.")
    ] = False,
    assume_yes: AssumeYes = False,
) -> None:
    """Remove a host or the QDevice from the cluster, or revoke an invitation.

    Run this on a node that stays in the cluster. Power the host off first, and keep it off. To
    remove a host that keeps running, run "pmxcfs-ctl cluster leave" on that host instead.

    The command refuses if the remaining votes would not give quorum after a restart, for example
    because the QDevice is dead too.

    \b
    Examples:
      pmxcfs-ctl cluster remove node3
      pmxcfs-ctl cluster remove --qdevice node2
    """
    if not (name or removes_device):
        raise typer.BadParameter("specify a host's name, or --qdevice")
    host.require_root()
    host.refuse_on_proxmox("pvecm qdevice remove" if removes_device else f"pvecm delnode {name}")
    invite_remove.remove(name, removes_device=removes_device, assume_yes=assume_yes)


@app.command()
def leave(assume_yes: AssumeYes = False) -> None:
    """Remove this host from its cluster.

    The host runs standalone afterwards, with a copy of /etc/pve.

    \b
    Example:
      pmxcfs-ctl cluster leave
    """
    require_our_daemon("cluster leave")
    host.require_root()
    host.refuse_on_proxmox("pvecm delnode, on another node")
    create_join_leave.leave(assume_yes=assume_yes)
