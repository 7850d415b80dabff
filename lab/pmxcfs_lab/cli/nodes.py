"""The subcommands that show nodes, wait for them, and control their services and databases."""

import re
import sys
import time
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.terminal.output import notes
from pmxcfs_lab.cli import view
from pmxcfs_lab.cli.view import (
    AsJson,
    DatabasesOption,
    NodeArgument,
    NodesArgument,
    WithinOption,
    answer,
    done,
    open_selected_lab,
    say,
    show_status,
)
from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.cluster.log_reader import StoredLogReader
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, SETTLED_WITHIN_S
from pmxcfs_lab.evidence import export
from pmxcfs_lab.host import container
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.provider import Service, on_all
from pmxcfs_lab.remote_access import become, require_running

MOUNTED_WITHIN_S = 10.0 * PATIENCE
UNLIMITED_S = 2_000_000.0  # 23 days, near the most that poll(2) accepts


ServiceOption = Annotated[
    str, typer.Option(metavar="NAME", help="pmxcfs, corosync, one of your programs, or all.")
]


def status(context: typer.Context, as_json: AsJson = False) -> None:
    """Show the state of all nodes.

    For each node, the table shows its services, its quorum, the cluster members that it sees, and
    whether its /etc/pve matches that of most nodes.
    """
    show_status(open_selected_lab(context), as_json)


def execute(
    context: typer.Context,
    node: Annotated[
        str, typer.Argument(metavar="NODE", help="A node, several such as 1,2, or all.")
    ],
    command: Annotated[
        list[str], typer.Argument(metavar="-- CMD...", help="The command and its arguments.")
    ],
) -> None:
    """Run a command on a node, or on several at the same time.

    The command runs as root in this terminal, and pmxcfs-lab exits with its status. If the lab
    cannot run the command, for example because the node does not exist, the status is 125.

    On several nodes, the command gets no input and has no time limit. Its output is printed at the
    end, with the node's name before each line. The status is that of the first node that failed.
    """
    lab = open_selected_lab(context)
    if node != "all" and "," not in node:
        become(lab, node, command)
    names = lab.plan.select(None if node == "all" else node)
    on_all(names, partial(require_running, lab))
    results = lab.exec_all(*command, nodes=names, timeout_s=UNLIMITED_S)
    for name, result in results.items():
        for output, stream in ((result.stdout, sys.stdout), (result.stderr, sys.stderr)):
            stream.buffer.writelines(
                b"%s: %s\n" % (name.encode(), line) for line in output.splitlines()
            )
            stream.flush()
        if not result:
            notes.print(f"{name}: exit status {result.exit_status}")
    raise typer.Exit(next((each.exit_status for each in results.values() if not each), 0))


def spawn(
    context: typer.Context,
    node: NodeArgument,
    command: Annotated[
        list[str], typer.Argument(metavar="-- CMD...", help="The command and its arguments.")
    ],
    name: Annotated[
        str | None,
        typer.Option("--name", metavar="NAME", help="Its name. Default: that of the program."),
    ] = None,
    directory: Annotated[
        str, typer.Option(metavar="FOLDER", help="The node's folder in which it runs.")
    ] = "/",
    ready: Annotated[
        str | None,
        typer.Option(metavar="LINE", help="Wait until this shell command succeeds on the node."),
    ] = None,
    restart: Annotated[
        bool, typer.Option("--restart", help="Start it again whenever it exits.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Start a command in the background on a node, and print its name.

    It is then a service of that node until `reset`: `kill`, `stop`, `start`, `logs` and faults
    accept its name. If it exits by itself and `wait-for-exit` does not follow, `with` fails.
    """
    process = open_selected_lab(context).spawn(
        node, *command, name=name, directory=directory, ready=ready, restart=restart
    )
    answer(as_json, {"node": process.node, "name": process.name}, process.name)


def wait_for_exit(
    context: typer.Context,
    node: NodeArgument,
    name: Annotated[str, typer.Argument(metavar="NAME", help="One of your programs.")],
    within: WithinOption = SETTLED_WITHIN_S,
) -> None:
    """Wait until one of your programs has ended, and take that as expected.

    The command prints the program's output, and exits with its status, or with 125 if the lab
    itself fails.
    """
    result = open_selected_lab(context).service(node, name).wait(within_s=within)
    sys.stdout.buffer.write(result.stdout)
    sys.stderr.buffer.write(result.stderr)
    raise typer.Exit(result.exit_status)


def kill(
    context: typer.Context,
    node: NodesArgument,
    service: ServiceOption = "all",
    as_json: AsJson = False,
) -> None:
    """Kill a node's services with SIGKILL.

    During a disk stall, a killed daemon may not exit immediately. Until it does, `start` treats it
    as running.
    """
    lab = open_selected_lab(context)
    lab.kill(node, service)
    done(lab, as_json)


def stop(
    context: typer.Context,
    node: NodesArgument,
    service: ServiceOption = "all",
    as_json: AsJson = False,
) -> None:
    """Stop a node's services cleanly."""
    lab = open_selected_lab(context)
    lab.stop(node, service)
    done(lab, as_json)


def start(
    context: typer.Context,
    node: NodesArgument,
    service: ServiceOption = "all",
    local: Annotated[
        bool, typer.Option("--local", help="Start pmxcfs standalone, with -l.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Start the stopped services of a node.

    The command waits up to ten seconds for the mount, but not for quorum.
    """
    opened = open_selected_lab(context)
    opened.start(node, service, local=local)
    wait_for_mount(opened, node)
    for name in opened.plan.select(node, allow_witness=True):
        for program, state in own_services.states(opened.provider, name).items():
            if program == service:
                opened.service(name, program).start()  # waits until it is ready
            elif service == "all" and state.startswith(("down", "exited")):
                advice = f"`start {name} --service {program}` starts it"
                notes.print(f"note: {program} does not run on {name} ({state}). {advice}")
    done(opened, as_json)


def wait_for_mount(opened: Lab, node: str) -> None:
    """Give a pmxcfs that was just started some time to mount /etc/pve, or to exit."""
    give_up_s = time.monotonic() + MOUNTED_WITHIN_S
    while time.monotonic() < give_up_s and any(
        row.pmxcfs == "no mount" for row in opened.quick_statuses(node)
    ):
        time.sleep(0.1)


def wait(
    context: typer.Context,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NODE]...", parser=view.nodes_text, help="The nodes. Default: all."
        ),
    ] = None,
    within: WithinOption = SETTLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Wait until nodes are in sync.

    Nodes are in sync when exactly these nodes form a quorate cluster, and /etc/pve is identical on
    all of them. The command fails immediately if the lab has partitioned them.
    """
    lab = open_selected_lab(context)
    lab.wait(nodes or None, within_s=within)
    done(lab, as_json)


def wait_for_quorum_loss(
    context: typer.Context,
    nodes: Annotated[
        list[str], typer.Argument(metavar="NODE...", parser=view.nodes_text, help="The nodes.")
    ],
    within: WithinOption = SETTLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Wait until nodes have detected that they have lost quorum."""
    lab = open_selected_lab(context)
    lab.wait_for_quorum_loss(nodes, within_s=within)
    done(lab, as_json)


def wait_for_log(
    context: typer.Context,
    node: NodesArgument,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="The text to search for.")],
    regex: Annotated[
        bool, typer.Option("--regex", help="Treat TEXT as a regular expression.")
    ] = False,
    service: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Search the log of this daemon or program of yours."),
    ] = None,
    within: WithinOption = SETTLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Wait until pmxcfs or corosync has logged a line, and print it.

    Only lines logged since `up` or `reset` are searched. A second wait for the same text only
    matches a newer line.
    """
    lab = open_selected_lab(context)
    try:
        wanted = re.compile(text) if regex else text
    except re.error as error:
        raise LabError(f'"{text}" is not a regular expression: {error}.') from None
    reader = StoredLogReader(lab.layout)
    wait_on = partial(reader.wait, lab.provider, text=wanted, within_s=within, service=service)
    lines = on_all(lab.plan.select(node), wait_on)
    answer(as_json, {"lines": lines}, *lines.values())


def export_logs(
    context: typer.Context,
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="A new or empty folder.")],
    databases: DatabasesOption = False,
    as_json: AsJson = False,
) -> None:
    """Save the logs and the state of all nodes, and the order of changes and faults."""
    if folder.is_dir() and any(folder.iterdir()):
        raise LabError(f"{folder} is not empty.", "Choose a new folder.")
    export(open_selected_lab(context), folder, databases=databases)
    files = sorted(path.relative_to(folder) for path in folder.rglob("*") if path.is_file())
    answer(as_json, {"folder": folder, "files": files}, f"The logs are in {folder}")


def logs(
    context: typer.Context,
    node: NodeArgument,
    service: ServiceOption = "all",
    lines: Annotated[
        int,
        typer.Option("--lines", "-n", metavar="COUNT", help="The number of lines to show per log."),
    ] = 40,
    as_json: AsJson = False,
) -> None:
    """Show the last lines and the paths of a node's logs."""
    paths = open_selected_lab(context).logs(node)
    names = {title: title.removeprefix("service-").split()[0] for title in paths}
    if service not in ("all", *Service, *names.values()):
        own = [name for title, name in names.items() if title.startswith("service-")]
        raise own_services.unknown_service(service, node, own)
    found = {
        title: (path, path.read_text(errors="replace").splitlines()[-lines:])
        for title, path in paths.items()
        if service in ("all", names[title])
    }
    answer(
        as_json,
        {"logs": {title: {"path": path, "lines": tail} for title, (path, tail) in found.items()}},
    )
    if not as_json:
        for title, (path, tail) in found.items():
            say(f"==> {title}: {path} <==", style="bold")
            say("\n".join(tail))
    if not container.IS_NATIVE:
        notes.print(
            f"note: these paths are inside the {container.PLACE}. "
            "`export-logs FOLDER` copies the files out."
        )


def snapshot(
    context: typer.Context,
    node: NodeArgument,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The destination file on this host.")
    ],
    as_json: AsJson = False,
) -> None:
    """Copy a node's database, for `recover` or `up --database`."""
    open_selected_lab(context).snapshot(node, file)
    answer(as_json, {"file": file}, f"{file} is a copy of the database of {node}.")


def recover(
    context: typer.Context,
    node: NodesArgument,
    database: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Restore this database copy. Default: copy from the other nodes."
        ),
    ] = None,
    within: WithinOption = SETTLED_WITHIN_S,
    as_json: AsJson = False,
) -> None:
    """Recover a node whose database is damaged or lost.

    The old files are moved to /var/lib/pve-cluster/damaged. In a cluster, the database with the
    highest version replaces the others. To roll back to an older copy, you must therefore specify
    all nodes.

    \b
    Example:
      pmxcfs-lab fault damaged_database node=3 how=bad_page
      pmxcfs-lab recover 3
    """
    opened = open_selected_lab(context)
    opened.recover(node, database, within_s=within)
    show_status(opened, as_json)
