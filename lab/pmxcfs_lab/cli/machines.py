"""The subcommands for machines (nodes that boot systemd), images, and remote access to nodes."""

import json
import os
import shlex
from dataclasses import asdict
from itertools import dropwhile
from typing import Annotated

import typer

from pmxcfs_lab import api_token, remote_access
from pmxcfs_lab.cli.view import (
    AsJson,
    NodeArgument,
    answer,
    done,
    make_table,
    open_selected_lab,
    progress_printer,
    show,
)
from pmxcfs_lab.providers.machines.images import store
from pmxcfs_lab.providers.machines.images.building import Recipe, describe


def image(
    name: Annotated[
        str, typer.Argument(metavar="[NAME]", help="The image's name, for `up --image`.")
    ] = store.DEBIAN,
    package: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME|FILE", help="Also install this package or .deb. Repeatable."),
    ] = None,
    source: Annotated[
        list[str] | None,
        typer.Option(
            metavar="LINE|FILE",
            help="An extra apt source: 'deb URL SUITE COMPONENT', or a .list or .sources file. "
            "Repeatable.",
        ),
    ] = None,
    release: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The Debian release: bookworm or trixie. Default: this host's, or trixie.",
        ),
    ] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove the image instead.")] = False,
    as_json: AsJson = False,
) -> None:
    """Build or rebuild an image for `up --image`.

    The image is a Debian system with systemd, sshd and corosync. Unless a --package provides
    pmxcfs, the pmxcfs from the current Python environment is installed. The command needs root, and
    prints the image's folder.
    """
    if remove:
        store.remove(name, progress_printer())
        answer(as_json, {"image": name, "folder": None}, f'Image "{name}" is removed.')
        return
    recipe = Recipe(release, tuple(source or ()), tuple(package or ()))
    folder = str(store.build(name, recipe, progress_printer()))
    answer(as_json, {"image": name, "folder": folder}, folder)


def images(as_json: AsJson = False) -> None:
    """List the images built on this host."""
    found = {name: describe(store.ROOT / name) for name in store.names()}
    answer(as_json, {"images": found}, *(f"{name}: {about}" for name, about in found.items()))


def ssh(
    context: typer.Context,
    node: NodeArgument,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[CMD]...", help="A shell command. Default: a login shell."),
    ] = None,
) -> None:
    """Log in to a node as root.

    Only nodes created with `up --image` have an ssh server. On other nodes, the shell is started
    directly.
    """
    words = list(dropwhile(lambda word: word == "--", command or ()))
    argv = remote_access.shell_argv(open_selected_lab(context), node, words)
    os.execvp(argv[0], argv)


def inventory(context: typer.Context, as_json: AsJson = False) -> None:
    """Print an Ansible inventory that lists the nodes in the group "pmxcfs".

    Save it as a .yml or .json file. If the nodes boot from an image, it contains their root
    password.
    """
    text = remote_access.inventory(open_selected_lab(context))
    print(json.dumps(json.loads(text)) if as_json else text)


def access(
    context: typer.Context,
    node: NodeArgument,
    as_json: AsJson = False,
) -> None:
    """Show a machine's ssh and API addresses, and its root password and ssh key."""
    values = asdict(open_selected_lab(context).access(node))
    if as_json:
        print(json.dumps(values))
        return
    table = make_table("setting", "value")
    for name, value in values.items():
        table.add_row(name, str(value))
    show(table)


def env(
    context: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(metavar="[NODE]", help="The node whose API to use. Default: the first."),
    ] = None,
    packer: Annotated[
        bool, typer.Option("--packer", help="Append /api2/json to PROXMOX_URL, for Packer.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print the API's endpoints and a token as environment variables.

    The lab's image must contain Proxmox VE. The variables are those that Terraform's providers,
    Ansible and Packer read. To set them in your shell, run: eval "$(pmxcfs-lab env)"
    """
    lab = open_selected_lab(context)
    name = lab.plan.node(node).name if node else lab.plan.names[0]
    values = api_token.environment(lab, name, for_packer=packer)
    answer(as_json, values, *(f"export {key}={shlex.quote(text)}" for key, text in values.items()))


def power_off(context: typer.Context, node: NodeArgument, as_json: AsJson = False) -> None:
    """Power a machine off immediately, without a shutdown."""
    lab = open_selected_lab(context)
    lab.power_off(node)
    done(lab, as_json)


def boot(context: typer.Context, node: NodeArgument, as_json: AsJson = False) -> None:
    """Power a machine on, and wait until its services have started."""
    lab = open_selected_lab(context)
    lab.boot(node)
    done(lab, as_json)


def reboot(context: typer.Context, node: NodeArgument, as_json: AsJson = False) -> None:
    """Reboot a machine cleanly, and wait until its services have started."""
    lab = open_selected_lab(context)
    lab.reboot(node)
    done(lab, as_json)
