"""The subcommands that create, describe, reset and remove a lab."""

import json
import os
import re
import secrets
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.terminal.output import notes
from pmxcfs_lab.cli import preflight, resetting, view
from pmxcfs_lab.cli.runs import EXIT_VIOLATED
from pmxcfs_lab.cli.temporary import guarded
from pmxcfs_lab.cli.view import (
    AsJson,
    DatabasesOption,
    FileOption,
    NodeArgument,
    WithinOption,
    answer,
    open_selected_lab,
    say,
    show_status,
)
from pmxcfs_lab.cluster.log_reader import StoredLogReader
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.evidence import save_evidence
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.host import tether
from pmxcfs_lab.host.record import existing_labs
from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.labfile import model, starting
from pmxcfs_lab.labfile.loading import LabFile, daemon_options
from pmxcfs_lab.nested_kernel import one_command
from pmxcfs_lab.node.host import shareable
from pmxcfs_lab.plan import TOKEN_MS, parse_assignments
from pmxcfs_lab.runs.scenario import Chaos

NOT_SETTINGS = ("within", "as_json")

StrictOption = Annotated[
    bool | None,
    typer.Option(
        "--strict/--no-strict",
        help="Refuse what the C daemon refuses, such as chmod 644. Default: strict.",
    ),
]


def up(
    context: typer.Context,
    file: FileOption = None,
    nodes: Annotated[
        int, typer.Option("--nodes", "-n", metavar="COUNT", help="The number of nodes, 1 to 32.")
    ] = 3,
    binary: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE=PATH", help="Run this pmxcfs executable on a node. Repeatable."),
    ] = None,
    database: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[NODE=]FILE",
            help="Start node 1 (or NODE) from a copy of this config.db. Repeatable.",
        ),
    ] = None,
    local: Annotated[
        bool, typer.Option("--local", help="Run each node standalone: pmxcfs -l without corosync.")
    ] = False,
    crypto: Annotated[
        bool, typer.Option("--crypto", help="Encrypt and sign corosync's messages.")
    ] = False,
    token: Annotated[
        int, typer.Option(metavar="MS", help="The token timeout of corosync.")
    ] = TOKEN_MS,
    links: Annotated[
        int, typer.Option(metavar="COUNT", help="The number of networks between the nodes, 1 or 2.")
    ] = 1,
    qdevice: Annotated[
        bool, typer.Option("--qdevice", help="Add a quorum device (corosync-qnetd) with one vote.")
    ] = False,
    sample: Annotated[
        bool,
        typer.Option(
            "--sample",
            help="Start each node with Debian's sample corosync.conf, and do not form a cluster.",
        ),
    ] = False,
    switch: Annotated[
        bool,
        typer.Option(
            "--switch",
            help="Connect the nodes through a userspace Ethernet switch that can delay and "
            "corrupt frames.",
        ),
    ] = False,
    disk: Annotated[
        bool,
        typer.Option(
            "--disk", help="Store the databases on a simulated disk, to allow disk faults."
        ),
    ] = False,
    image: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FOLDER",
            help="Boot each node as a machine with systemd from this image: debian (built on "
            "first use), a name from `images`, or a root directory.",
        ),
    ] = None,
    bare: Annotated[
        bool,
        typer.Option(
            "--bare", help="With --image: only boot the nodes, and do not form a cluster."
        ),
    ] = False,
    root_disk: Annotated[
        bool,
        typer.Option("--root-disk", help="Give each machine a root disk that faults can stall."),
    ] = False,
    folders: Annotated[
        bool,
        typer.Option(
            "--folders", help="Create the standard directories of Proxmox VE in /etc/pve."
        ),
    ] = False,
    strict: StrictOption = None,
    within: WithinOption = SETTLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Start a lab, or repair an existing one.

    The command returns when all nodes are in sync. Options that are not listed here are passed to
    pmxcfs, as in `up --history 64`, except on nodes with a --binary. Without options, an existing
    lab keeps its settings.
    """
    sources = {name: context.get_parameter_source(name) for name in context.params}
    # An option counts even if the user set it to its default value.
    given = {
        name: context.params[name]
        for name, source in sources.items()
        if source and source.name != "DEFAULT" and name not in NOT_SETTINGS
    }
    described = LabFile.read(file)
    lab = open_selected_lab(context, described.spec.provider)
    overrides = {key: given[key] for key in (*model.FLAGS, *model.COROSYNC_OPTIONS) if key in given}
    options = described.options(
        **overrides,
        token_ms=given.get("token", described.spec.corosync.token_ms),
        image=image or described.spec.image,
        daemon=(*described.options().daemon, *daemon_options(context.args)),
    )
    binaries = parse_assignments(binary or [], "PATH")
    plan = described.plan(
        lab.name, given.get("nodes"), binaries, local=local or None, options=options
    )
    texts = [
        text
        if re.match(r"[\w-]+=", text) and not Path(text).exists()
        else f"{plan.names[0]}={text}"
        for text in database or []
    ]
    databases = {node: Path(path) for node, path in parse_assignments(texts, "FILE").items()}
    preflight.exit_if_check_only(lab, described, plan)
    existing = lab.existing_plan()
    was_started = starting.origin_of(lab).digest or (existing and not (given or context.args))
    if existing and not (given or context.args):
        with starting.sharing(*starting.origin_of(lab).spec.mounts):
            lab.up(existing, within_s=within)
    else:
        mark = partial(_mark, lab)
        starting.start(lab, described, plan, databases, within_s=within, before_services=mark)
    if was_started:
        _mark(lab)
    show_status(lab, as_json)
    if not as_json:
        say(view.suggested_commands(sys.argv[0], lab.name, lab.provider.capabilities))


def list_labs(as_json: AsJson = False) -> None:
    """List all labs on this host."""
    names = existing_labs()
    answer(as_json, {"labs": names}, *names)


def down(context: typer.Context, as_json: AsJson = False) -> None:
    """Remove a lab and all its data."""
    opened = open_selected_lab(context)
    existed = opened.down()
    text = f'Lab "{opened.name}" {"is removed" if existed else "does not exist"}.'
    answer(as_json, {"lab": opened.name, "removed": existed}, text)


def join(context: typer.Context, node: NodeArgument, as_json: AsJson = False) -> None:
    """Add a node to the running cluster.

    The lab adds the node to /etc/pve/corosync.conf, as an operator would.
    """
    opened = open_selected_lab(context)
    opened.join(node)
    show_status(opened, as_json)


def remove(context: typer.Context, node: NodeArgument, as_json: AsJson = False) -> None:
    """Remove a node and its data from the running cluster."""
    opened = open_selected_lab(context)
    opened.remove(node)
    show_status(opened, as_json)


def reset(
    context: typer.Context, within: WithinOption = SETTLED_WITHIN_S, as_json: AsJson = False
) -> None:
    """Reset a lab to its initial state, for example between tests.

    This heals all faults, kills the processes that commands have left on the nodes, restores the
    first content of /etc/pve, and restarts your services. If the cluster's members or their
    configuration have changed, the lab is recreated.
    """
    lab = open_selected_lab(context)
    exits = lab.unexpected_exits()
    earlier = resetting.earlier_exits(lab)
    for line in exits:
        notes.print(f"note: {line}")
    is_new = resetting.reset(lab, view.progress_printer(), within)
    resetting.keep_exits(lab, [*earlier, *exits])
    answer(as_json, {"lab": lab.name, "recreated": is_new}, f'Lab "{lab.name}" is reset.')


def with_lab(
    context: typer.Context,
    command: Annotated[
        list[str], typer.Argument(metavar="-- CMD...", help="The command and its arguments.")
    ],
    file: FileOption = None,
    nodes: Annotated[
        int | None, typer.Option("--nodes", "-n", metavar="COUNT", help="The number of nodes.")
    ] = None,
    image: Annotated[
        str | None, typer.Option(metavar="NAME|FOLDER", help="Boot machines from this image.")
    ] = None,
    strict: StrictOption = None,
    evidence: Annotated[
        Path, typer.Option(metavar="FOLDER", help="Where to save the logs after a failure.")
    ] = Path("build/evidence"),
    keep: Annotated[bool, typer.Option("--keep", help="Keep the lab after a failure.")] = False,
    databases: DatabasesOption = False,
) -> None:
    """Start a lab, run a command on this host, and remove the lab.

    $LAB is set to the lab's name, so every call of pmxcfs-lab in the command uses that lab. The
    current directory is shared with the nodes. The exit status is that of the command, or 125 if
    the lab itself fails. It is 3 if the command succeeds, but one of your programs on the nodes has
    exited unexpectedly.
    """
    described = LabFile.read(file)
    chosen = context.find_root().params
    name = f"with-{secrets.token_hex(4)}" if chosen["lab"] == "lab" else chosen["lab"]
    if name in existing_labs():
        message = f'Lab "{name}" already exists. `with` needs a new lab, which it removes.'
        raise LabError(message, "Choose another name with --lab, or leave the name unset.")
    lab = open_lab(
        name,
        view.progress_printer(),
        view.chosen_provider(chosen["provider"], described.spec.provider),
    )
    options = described.options(
        image=image or described.spec.image,
        strict=described.spec.strict if strict is None else strict,
    )
    plan = described.plan(name, nodes, options=options)
    preflight.exit_if_check_only(lab, described, plan)
    status = None
    with guarded(lab):
        try:
            with starting.sharing(*shareable([str(Path.cwd())])):
                mark = partial(_mark, lab)
                starting.start(lab, described, plan, is_owned=True, before_services=mark)
            status = _call(command, lab)
            exits = [*resetting.earlier_exits(lab), *lab.unexpected_exits()]
            if exits and status == 0:
                notes.print("\n".join(["pmxcfs-lab: a program has exited:", *exits]), style="red")
                status = EXIT_VIOLATED
            if status == 0 and (unused := Active(lab).unused()):
                notes.print("\n".join(f"pmxcfs-lab: {line}" for line in unused), style="red")
                status = EXIT_VIOLATED
        except LabError as error:
            error.drop_commands()
            raise
        finally:
            has_failed = status != 0 and lab.layout.record.exists()
            if has_failed:
                notes.print(save_evidence(lab, evidence, name, databases=databases))
            if has_failed and keep:
                lab.disown()
                notes.print(f"The lab is kept. To remove it: pmxcfs-lab --lab {name} down")
            else:
                lab.down()
    raise typer.Exit(status)


def nested(
    command: Annotated[
        list[str], typer.Argument(metavar="-- CMD...", help="The command and its arguments.")
    ],
) -> None:
    """Run a command, such as pytest, in a nested kernel, where labs need no privileges.

    The command runs as root in the current folder, with your files and environment variables, but
    without a network. The kernel ends with the command, and so do its labs. The exit status is the
    command's, or 125 if the kernel has failed.
    """
    raise typer.Exit(one_command.run(command))


def save(
    context: typer.Context,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="[FILE]", help="The file to write. Default: standard output."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    as_json: AsJson = False,
) -> None:
    """Create a lab file from a running lab.

    The file contains the current nodes and settings, and the files and guests that the lab was
    started with. To save the current content of /etc/pve, use `snapshot`.
    """
    content = starting.describe(open_selected_lab(context), file.parent if file else Path())
    if file is None:
        print(json.dumps(content) + "\n" if as_json else starting.to_yaml(content), end="")
        return
    if file.is_file() and file.stat().st_size and not force:
        raise LabError(f"{file} already exists.", "To overwrite it, add --force.")
    file.write_text(starting.to_yaml(content), encoding="utf-8")
    answer(as_json, {"file": file}, f"`pmxcfs-lab up -f {file}` starts a lab like this one.")


def check(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A lab file.")],
    as_json: AsJson = False,
) -> None:
    """Validate a lab file without starting a lab."""
    described = LabFile.read(file)
    plan = described.plan("lab")
    provider = view.chosen_provider(context.find_root().params["provider"], described.spec.provider)
    lab = open_lab(f"check-{secrets.token_hex(4)}", provider=provider)
    with described.document.at("provider"):
        lab.require_support(plan)
    described.require_support(lab.provider_for(plan.options))
    if described.spec.run:
        capabilities = lab.provider_for(plan.options).capabilities
        scenario = described.scenario(plan)
        with described.document.at("run", "seconds"):
            if isinstance(scenario.faults, Chaos):
                scenario.faults.require_time(scenario.seconds)
        options = scenario.equip(plan.options, capabilities)
        described.require_faults(replace(plan, options=options), lab.provider_for(options))
    files = sorted(path for path, text in described.contents(plan).items() if text is not None)
    result = {"nodes": plan.names, "files": files, "notes": plan.unused_settings()}
    summary = f"{file} is valid. Nodes: {', '.join(plan.names)}. Files and guests: {len(files)}."
    answer(as_json, result, summary, *(f"note: {line}" for line in result["notes"]))


def schema(as_json: AsJson = False) -> None:
    """Print the JSON Schema of lab files, for editors."""
    print(json.dumps(model.schema(), indent=None if as_json else 2))


def _mark(lab: Lab) -> None:
    """Record what `reset` returns to, and which lines `wait-for-log` ignores."""
    try:
        resetting.remember(lab)
    except LabError as error:
        notes.print(f"note: `reset` will not work, since /etc/pve could not be copied: {error}")
    StoredLogReader(lab.layout).mark(lab.provider)


def _call(command: Sequence[str], lab: Lab) -> int:
    """Run a command on the host, and return its exit status as a shell does."""
    path = f"{os.environ.get('PATH', os.defpath)}:{Path(sys.executable).parent}"
    variables = {"LAB": lab.name, "PROVIDER": lab.provider.name, "PATH": path}
    return tether.call(command, os.environ | variables)
