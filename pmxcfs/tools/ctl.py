"""The command line of ``pmxcfs-ctl``: its subcommands, help and exit statuses."""

import json
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from enum import Enum
from pathlib import Path
from typing import Annotated, NoReturn, cast

import typer

from pmxcfs.admin.node_report import NodeReport, NodeView
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.errors import CommandError
from pmxcfs.options import MOUNTPOINT, RUN_DIR, STATE_DIR, Options, host_name
from pmxcfs.process.files import mount_on
from pmxcfs.tools.client import (
    CorosyncState,
    UnreachableError,
    ask,
    follow,
    free_bytes_of,
    lacks_inodes,
    last_exit,
    query_corosync,
    startup_problems,
    status_of,
)
from pmxcfs.tools.cluster import command_line as cluster
from pmxcfs.tools.diagnosis.dead_mounts import dead_mounts
from pmxcfs.tools.diagnosis.explain import Findings, findings, is_writable
from pmxcfs.tools.diagnosis.guest_findings import guest_findings
from pmxcfs.tools.diagnosis.last_reset import last_reset
from pmxcfs.tools.diagnosis.network import Network, inspect_network
from pmxcfs.tools.diagnosis.preflight import preflight
from pmxcfs.tools.merge import command_line as merging
from pmxcfs.tools.output import AsJson, MountPoint, RunDir, StateDir, new_program, notes, out
from pmxcfs.tools.proxmox import WATCHDOG_ARMED, is_proxmox_host
from pmxcfs.tools.status import report as rendering
from pmxcfs.tools.undo import command_line as undo
from pmxcfs.tools.undo import revisions
from pmxcfs.tools.watch.command_line import WatchCommand, watch

EXIT_DEGRADED = 1
EXIT_UNREACHABLE = 2
EXIT_USAGE = 255
EXIT_BROKEN_PIPE = 141

ABOUT = """Inspect pmxcfs, undo and merge changes, and manage the cluster.

The daemon is queried over a socket in its run directory, never through the mount. It answers from
memory, even without quorum, with a full disk, or when corosync or the mount hangs. Corosync is
queried too, for three seconds at most. If pmxcfs is not running, explain runs the startup checks
and reports what prevents pmxcfs from starting.

Root may query everything. Members of the group www-data do not see the names of locks and private
paths.

\b
Exit status:
    0  success
    1  something needs attention (see pmxcfs-ctl explain), or the request failed
    2  pmxcfs is not running or does not answer; or the output cannot be written
  130  interrupted with Ctrl-C
  141  the output pipe was closed, for example by head
  255  usage error

\b
Examples:
  pmxcfs-ctl status
  pmxcfs-ctl explain
  pmxcfs-ctl watch nodes/pve1/qemu-server
  pmxcfs-ctl status --json | jq .status.quorum
"""


app = new_program("pmxcfs-ctl", ABOUT)


SHARED_MEMORY = Path("/dev/shm")
EXPORTER_METRIC_PREFIXES = ("process_", "python_")
"""The prefixes of metrics that the node exporter already exports for its own process."""


class DebugSetting(Enum):
    """Whether debug logging should be on."""

    ON = "on"
    OFF = "off"


@app.command()
def status(as_json: AsJson = False, run_dir: RunDir = RUN_DIR) -> None:
    """Show a summary of this node's state.

    The summary covers whether the node is writable, quorum, synchronisation, the sizes of /etc/pve
    and the database, locks and their holders, pending operations, and all nodes of the cluster.

    \b
    Examples:
      pmxcfs-ctl status
      pmxcfs-ctl status >/dev/null || pmxcfs-ctl explain
      pmxcfs-ctl status --json | jq '.status.waits'
    """
    state, corosync, network, found = _query_and_diagnose(run_dir)
    if as_json:
        statistics = asdict(network.statistics) if network.statistics else None
        _print_json(
            {
                "status": state,
                "corosync": asdict(corosync),
                "network": statistics,
                "findings": found.as_json(),
            }
        )
    else:
        rendering.show_status(state, corosync, found, network)
    if not found.is_healthy:
        raise typer.Exit(EXIT_DEGRADED)


@app.command()
def explain(
    as_json: AsJson = False,
    run_dir: RunDir = RUN_DIR,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Explain why pmxcfs is read-only or does not start.

    Each cause, and any other problem, is listed with details and the commands to run next. After an
    unexpected reset of the host, the events that preceded it are listed too.

    If pmxcfs is not running, its startup checks are run without starting it. Pass the daemon's
    --state-dir and --mountpoint if they differ from the defaults.

    \b
    Examples:
      pmxcfs-ctl explain
      pmxcfs-ctl explain --json | jq -r '.causes[].code'
    """
    try:
        state, _, _, found = _query_and_diagnose(run_dir, listens=True)
    except UnreachableError as error:
        if error.advice.code != "not-running":
            raise
        options = Options(host_name(), mountpoint=mountpoint, state_dir=state_dir, run_dir=run_dir)
        _explain_start(error.advice, options, as_json=as_json)
        raise typer.Exit(EXIT_UNREACHABLE) from None
    notices = (*last_reset(run_dir), *found.notices, *dead_mounts(Path(state["mountpoint"])))
    found = replace(found, notices=notices)
    if as_json:
        _print_json({"writable": not found.causes, **found.as_json()})
    else:
        rendering.show_findings(state, found)
    if not found.is_healthy:
        raise typer.Exit(EXIT_DEGRADED)


@app.command()
def members(as_json: AsJson = False, run_dir: RunDir = RUN_DIR) -> None:
    """List the nodes of the cluster.

    If a node does not take part in replication, the status column gives the reason.

    \b
    Example:
      pmxcfs-ctl members --json | jq -r '.members[] | select(.in_ring | not) | .name'
    """
    state = status_of(run_dir)
    if as_json:
        _print_json({"members": state["members"]})
    elif state["members"]:
        rendering.show_members(state)
    else:
        notes.print("This node is not in a cluster, or corosync has not listed the nodes yet.")


@app.command()
def log(
    is_followed: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new entries.")
    ] = False,
    count: Annotated[
        int,
        typer.Option("--lines", "-n", min=0, max=10_000, help="Number of past entries to show."),
    ] = 50,
    as_json: AsJson = False,
    run_dir: RunDir = RUN_DIR,
) -> None:
    """Print the cluster log, which all nodes share.

    The oldest entry comes first. With --json each entry is printed on one line, in the format of
    /etc/pve/.clusterlog.

    \b
    Examples:
      pmxcfs-ctl log -n 20
      pmxcfs-ctl log -f --json | jq -r 'select(.pri <= 4) | .msg'
    """
    for answer in follow(run_dir, "log", count=count, follow=is_followed):
        if as_json:
            _print_json(answer["entry"])
        else:
            rendering.show_entry(answer["entry"])
    if is_followed:
        _exit_disconnected()


app.command(cls=WatchCommand)(watch)
app.command()(preflight)


@app.command()
def metrics(run_dir: RunDir = RUN_DIR) -> None:
    """Print the daemon's metrics for Prometheus.

    The output suits the node exporter's textfile collector. The metrics process_* and python_*
    are left out, because the exporter has its own.

    \b
    Example:
      cd /var/lib/prometheus/node-exporter
      pmxcfs-ctl metrics >pmxcfs.new && mv pmxcfs.new pmxcfs.prom || rm -f pmxcfs.prom
    """
    for line in str(ask(run_dir, "metrics")["metrics"]).splitlines(keepends=True):
        name = line.removeprefix("# HELP ").removeprefix("# TYPE ")
        if not name.startswith(EXPORTER_METRIC_PREFIXES):
            sys.stdout.write(line)


@app.command("list-values")
def list_values(as_json: AsJson = False, run_dir: RunDir = RUN_DIR) -> None:
    """List the status values that nodes publish.

    Each value is shown with its version and size.

    \b
    Example:
      pmxcfs-ctl list-values --json | jq '.values | keys'
    """
    tables = ask(run_dir, "values")["values"]
    if as_json:
        _print_json({"values": tables})
    else:
        rendering.show_values(tables)


@app.command()
def debug(
    switch: Annotated[
        DebugSetting | None,
        typer.Argument(metavar="[on|off]", help="Omit it to see the current setting."),
    ] = None,
    run_dir: RunDir = RUN_DIR,
) -> None:
    """Turn the daemon's debug logging on or off.

    This is the same as writing to /etc/pve/.debug. Only root may do it.

    \b
    Example:
      pmxcfs-ctl debug on
    """
    arguments = {} if switch is None else {"on": switch is DebugSetting.ON}
    is_on = ask(run_dir, "debug", **arguments)["debug"]
    out.print(f"debug logging is {'on' if is_on else 'off'}")


app.add_typer(cluster.app)

for _command in (revisions.history, revisions.show, revisions.diff, undo.undo, merging.merge):
    app.command()(_command)


def _query_and_diagnose(
    run_dir: Path, *, listens: bool = False
) -> tuple[NodeView, CorosyncState, Network, Findings]:
    """Query the daemon and corosync; return their states and the diagnosis."""
    report = status_of(run_dir)
    looked_up = {
        "mounted": mount_on(Path(report["mountpoint"])) is not None,
        "is_proxmox": is_proxmox_host(),
        "shared_memory_free_bytes": free_bytes_of(SHARED_MEMORY),
    }
    state = cast(NodeView, {**looked_up, **report})
    if not state["mounted"] and _has_own_mount(report):
        state["mount_is_hidden"] = True
    if state["database"]["answers"] and lacks_inodes(state["database"]["path"]):
        state["lacks_inodes"] = True
    corosync = query_corosync() if state["mode"] == "cluster" else CorosyncState("unknown")
    state["writable"] = is_writable(state, corosync)
    network = inspect_network(state, corosync, listens=listens)
    found = findings(state, corosync, network, guest_findings(state))
    return state, corosync, network, found


def _has_own_mount(state: NodeReport) -> bool:
    """Whether the daemon sees /etc/pve mounted in its own mount namespace.

    ``pmxcfs-ctl`` may run in another namespace, where the mount is not visible. Return False if the
    daemon's /proc/PID/mountinfo cannot be read.
    """
    with suppress(OSError):  # reading the daemon's mount table may require root
        mounts = Path("/proc", str(state["pid"]), "mountinfo")
        return mount_on(Path(state["mountpoint"]), mounts) is not None
    return False


def _explain_start(advice: Advice, options: Options, *, as_json: bool) -> None:
    """Print that the daemon is not running, how it last exited, and why it cannot start."""
    if (ended := last_exit(options.run_dir)) is not None:
        advice = replace(advice, details=(*advice.details[:1], ended))
    if WATCHDOG_ARMED.exists():
        warning = "HA is active: the watchdog resets this node a minute after pmxcfs stopped"
        advice = replace(advice, details=(*advice.details, warning))
    found, notices = list(startup_problems(options)), list(last_reset(options.run_dir))
    if as_json:
        _print_json(
            {
                "error": advice.as_json(),
                "causes": [each.as_json() for each in found],
                "notices": [*map(Advice.as_json, notices)],
            }
        )
        return
    if found:
        for each in (replace(advice, checks=advice.commands[:1]), *found):
            rendering.show_advice(each, rendering.BAD)
        start = Unclassified("start", "then start pmxcfs:", (), advice.commands[1:])
        rendering.show_advice(start, rendering.WARNING)
    else:
        sentence = "the startup checks found nothing that would prevent a start"
        rendering.show_advice(replace(advice, details=(*advice.details, sentence)), rendering.BAD)
    for notice in notices:
        rendering.show_advice(notice, "")


def _print_json(value: object) -> None:
    """Print one line of JSON and flush it, for programs that read a stream."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def _exit_disconnected() -> NoReturn:
    notes.print("pmxcfs has exited or closed the connection; see pmxcfs-ctl status")
    raise typer.Exit(EXIT_UNREACHABLE)


def _report_unreachable(advice: Advice) -> None:
    if "--json" in sys.argv[1:]:
        _print_json({"error": advice.as_json()})
        return
    if advice.code == "not-running":
        advice = replace(advice, checks=("pmxcfs-ctl explain", *advice.commands))
    rendering.show_advice(advice, rendering.BAD)


def main() -> None:
    """Run the command line and exit with its status."""
    try:
        app()
    except SystemExit as end:
        if isinstance(end.__context__, BrokenPipeError):  # typer and rich turn that into status 1
            sys.exit(EXIT_BROKEN_PIPE)
        is_our_status = isinstance(end.__context__, typer.Exit)  # else 2 is click's usage error
        sys.exit(EXIT_USAGE if end.code == EXIT_UNREACHABLE and not is_our_status else end.code)
    except UnreachableError as error:
        _report_unreachable(error.advice)
        sys.exit(EXIT_UNREACHABLE)
    except CommandError as error:
        notes.print(f"pmxcfs-ctl: {error}")
        sys.exit(EXIT_DEGRADED)
    except OSError as error:
        sys.stdout = None
        failed = "write the output" if error.filename is None else f"access {error.filename}"
        notes.print(f"pmxcfs-ctl: cannot {failed}: {error.strerror}")
        sys.exit(EXIT_UNREACHABLE)


if __name__ == "__main__":
    main()
