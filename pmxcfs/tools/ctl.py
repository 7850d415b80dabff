"""The command line of ``pmxcfs-ctl``: its subcommands, help and exit statuses."""

import gc
import json
import sys
from dataclasses import asdict
from enum import Enum
from typing import Annotated, Final, NoReturn

import typer

from pmxcfs.core.advice import Advice
from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, RUN_DIR, STATE_DIR, Options, host_name
from pmxcfs.core.terminal.help import grouped_by_task
from pmxcfs.core.terminal.output import (
    AsJson,
    MountPoint,
    RunDir,
    StateDir,
    new_program,
    notes,
    out,
)
from pmxcfs.tools.backup.command_line import backup
from pmxcfs.tools.cluster import command_line as cluster
from pmxcfs.tools.cluster import probe
from pmxcfs.tools.explain import no_answer
from pmxcfs.tools.explain.explain import findings, gather, with_one_step
from pmxcfs.tools.explain.host_probes import last_reset
from pmxcfs.tools.explain.reset_findings import reset_advice
from pmxcfs.tools.explain.stop_findings import failed_stop
from pmxcfs.tools.history.command_line import diff, history, show
from pmxcfs.tools.merge import command_line as merging
from pmxcfs.tools.restore.command_line import restore
from pmxcfs.tools.restore.move_node import move_node
from pmxcfs.tools.status import report as rendering
from pmxcfs.tools.status.preflight import preflight
from pmxcfs.tools.system.c_daemon import cluster_log, process
from pmxcfs.tools.system.c_daemon.verbs import (
    FOOTNOTE,
    INSTEAD,
    NO_DAEMON,
    NeedsOurDaemonError,
    require_our_daemon,
)
from pmxcfs.tools.system.client import UnreachableError, ask, follow, status_of
from pmxcfs.tools.system.units import missing_file_advice
from pmxcfs.tools.undo import command_line as undo
from pmxcfs.tools.watch.command_line import WatchCommand, watch

EXIT_DEGRADED = 1
EXIT_UNREACHABLE = 2
EXIT_USAGE = 255
EXIT_BROKEN_PIPE = 141

ABOUT = """Inspect pmxcfs, undo and merge changes, back up the host, and manage the cluster.

The daemon is queried over a socket in its run directory, never through the mount. It answers from
memory, even without quorum, with a full disk, or when corosync or the mount hangs. Corosync is
queried too, for three seconds at most. If pmxcfs is not running, explain runs the startup checks
and reports what prevents pmxcfs from starting.

Most commands also work with Proxmox's C daemon, if you run them as root. In the output of --help,
an asterisk marks those that do not. The commands inspect the C daemon from outside, and do not hang
if its mount does.

Root may query everything. Members of the group www-data do not see the names of locks and private
paths.


Exit status:
    0  success
    1  something needs attention (see pmxcfs-ctl explain), or the request failed
    2  pmxcfs is not running or does not answer; or the output cannot be written
  130  interrupted with Ctrl-C
  141  the output pipe was closed, for example by head
  255  usage error


Examples:
  pmxcfs-ctl status
  pmxcfs-ctl explain
  pmxcfs-ctl backup --enable /mnt/backup
  pmxcfs-ctl restore latest 201
  pmxcfs-ctl watch nodes/pve1/qemu-server
  pmxcfs-ctl status --json | jq .status.quorum
"""


TASKS = {
    "Diagnose problems": ("status", "explain", "members", "log"),
    "Back up and restore": ("backup", "restore", "undo", "merge"),
    "Inspect and undo changes": ("history", "show", "diff", "watch"),
    "Manage hosts and the cluster": ("move-node", "cluster", "preflight"),
    "Monitor and debug the daemon": ("metrics", "list-values", "debug"),
}

app = new_program("pmxcfs-ctl", ABOUT, grouped_by_task(TASKS, INSTEAD, FOOTNOTE))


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
    facts = gather(run_dir, is_thorough=False)
    found = findings(facts)
    if as_json:
        statistics = asdict(facts.network.statistics) if facts.network.statistics else None
        _print_json(
            {
                "status": facts.status,
                "corosync": asdict(facts.corosync),
                "network": statistics,
                "findings": found.as_json(),
            }
        )
    else:
        rendering.show_status(facts, found)
    if not found.is_healthy:
        raise typer.Exit(EXIT_DEGRADED)


@app.command()
def explain(
    as_json: AsJson = False,
    probed: Annotated[
        probe.Nodes | None,
        typer.Option(
            "--probe",
            help=(
                "Only check that the missing nodes, or all other nodes, are silent at each of "
                "their addresses. The status is 1 if one answers, or cannot be probed."
            ),
        ),
    ] = None,
    run_dir: RunDir = RUN_DIR,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Explain what is broken: the node, a guest or a file.

    The output shows the cause, the evidence, and one next step, which is either a safe command or
    a recipe in the manual. If the cause is unknown, it lists read-only commands for further
    diagnosis instead. After an unexpected reset of the host, the events that preceded the reset are
    listed too.

    The files are checked too: for a guest without its storage or volume, a reference that does not
    resolve, a line that Proxmox VE cannot parse, a lock that no task holds, and a missing or wrong
    key. Each such finding shows the last change, and the command that repairs it.

    If pmxcfs is not running, its startup checks are run without starting it. Pass the daemon's
    --state-dir and --mountpoint if they differ from the defaults.

    \b
    Examples:
      pmxcfs-ctl explain
      pmxcfs-ctl explain --json | jq -r '.causes[].code'
      pmxcfs-ctl explain --probe missing
    """
    if probed is not None:
        if as_json:
            raise typer.BadParameter("--probe has no JSON output: use its exit status")
        probe.require_silent(probed)
        return
    try:
        facts = gather(run_dir, is_thorough=True)
    except UnreachableError as error:
        silence = no_answer.inspect_silence(error)
        if silence.state or silence.is_forbidden or _lacks_daemon(error):
            raise
        options = Options(host_name(), mountpoint=mountpoint, state_dir=state_dir, run_dir=run_dir)
        _explain_start(silence, options, as_json=as_json)
        raise typer.Exit(EXIT_UNREACHABLE) from None
    found = findings(facts)
    if as_json:
        _print_json(
            {
                "writable": not found.causes,
                **found.as_json(),
                "damage": [each._asdict() for each in facts.tree.damage],
                "unchecked": [*facts.status.get("unchecked", ()), *facts.tree.unchecked],
            }
        )
    else:
        rendering.show_findings(facts.status, found, facts.tree.unchecked)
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
    if process.running_pid(run_dir):
        entries = cluster_log.entries(count, is_followed=is_followed)
    else:
        entries = (x["entry"] for x in follow(run_dir, "log", count=count, follow=is_followed))
    for entry in entries:
        if as_json:
            _print_json(entry)
        else:
            rendering.show_entry(entry)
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
    require_our_daemon("metrics", run_dir)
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
    require_our_daemon("list-values", run_dir)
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
    require_our_daemon("debug", run_dir)
    arguments = {} if switch is None else {"on": switch is DebugSetting.ON}
    is_on = ask(run_dir, "debug", **arguments)["debug"]
    out.print(f"debug logging is {'on' if is_on else 'off'}")


app.add_typer(cluster.app)

for _command in (history, show, diff, undo.undo, merging.merge):
    app.command()(_command)
for _host_command in (backup, restore, move_node):
    app.command()(_host_command)


def _explain_start(silence: no_answer.Silence, options: Options, *, as_json: bool) -> None:
    """Print that the daemon is not running, how it last exited, and why it cannot start."""
    reset = last_reset(options.run_dir)
    notices = [reset_advice(reset, options.node_name)] if reset else []
    notices += failed_stop(options.database)
    check = no_answer.c_startup_problems if silence.is_c_daemon else no_answer.startup_problems
    obstacles = [*check(options)]
    if silence.missing:
        obstacles.append(missing_file_advice("pmxcfs", silence.missing))
    found = with_one_step(obstacles, (), notices)
    advice = no_answer.start_advice(silence, found.causes)
    if as_json:
        ranks = found.as_json()
        _print_json(
            {"error": advice.as_json(), **{key: ranks[key] for key in ("causes", "notices")}}
        )
        return
    for each in (advice, *found.causes):
        rendering.show_advice(each, rendering.BAD)
    for notice in notices:
        rendering.show_advice(notice, "")


def _print_json(value: object) -> None:
    """Print one line of JSON and flush it, for programs that read a stream."""
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def _exit_disconnected() -> NoReturn:
    notes.print("pmxcfs has exited or closed the connection; see pmxcfs-ctl status")
    raise typer.Exit(EXIT_UNREACHABLE)


def _lacks_daemon(error: UnreachableError) -> bool:
    return error.run_dir == RUN_DIR and process.has_no_daemon()


def _report_unreachable(advice: Advice) -> None:
    if "--json" in sys.argv[1:]:
        _print_json({"error": advice.as_json()})
        return
    rendering.show_advice(advice, rendering.BAD)


_OBJECTS_BETWEEN_COLLECTIONS: Final = 500_000
"""A plan for many guests keeps most of its objects, so frequent collections only slow it down."""


def main() -> None:
    """Run the command line and exit with its status."""
    gc.set_threshold(_OBJECTS_BETWEEN_COLLECTIONS)
    try:
        app()
    except SystemExit as end:
        if isinstance(end.__context__, BrokenPipeError):  # typer and rich turn that into status 1
            sys.exit(EXIT_BROKEN_PIPE)
        is_our_status = isinstance(end.__context__, typer.Exit)  # else 2 is click's usage error
        sys.exit(EXIT_USAGE if end.code == EXIT_UNREACHABLE and not is_our_status else end.code)
    except UnreachableError as error:
        if _lacks_daemon(error):
            _report_unreachable(no_answer.not_installed_advice(NO_DAEMON))
        else:
            _report_unreachable(no_answer.silence_advice(no_answer.inspect_silence(error)))
        sys.exit(EXIT_UNREACHABLE)
    except NeedsOurDaemonError as error:
        if "--json" in sys.argv[1:]:
            _print_json({"error": no_answer.other_daemon_advice(str(error)).as_json()})
        notes.print(f"pmxcfs-ctl: {error}")
        sys.exit(EXIT_UNREACHABLE if error.is_query else EXIT_DEGRADED)
    except TimeoutError as error:
        notes.print(f"pmxcfs-ctl: {error.strerror or error}: see pmxcfs-ctl explain")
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
