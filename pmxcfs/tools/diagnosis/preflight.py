"""``pmxcfs-ctl preflight``: checks whether this daemon can take over from the running one."""

import json
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.advice import Advice, Recipe
from pmxcfs.corosync.running import run_tool
from pmxcfs.errors import CommandError
from pmxcfs.options import Options, parse
from pmxcfs.process import proxmox, start_checks
from pmxcfs.process.instance import daemon_of
from pmxcfs.tools.diagnosis.disk_findings import check_free_space
from pmxcfs.tools.diagnosis.facts import LOGS
from pmxcfs.tools.diagnosis.host_probes import free_bytes_of
from pmxcfs.tools.diagnosis.no_answer import SYSTEMD, startup_problems
from pmxcfs.tools.output import AsJson, out
from pmxcfs.tools.status import report as rendering

OPTIONS_FILE = Path("/etc/default/pmxcfs")


def preflight(
    as_json: AsJson = False,
    options_file: Annotated[
        Path, typer.Option(metavar="PATH", help="The file that sets DAEMON_OPTS.")
    ] = OPTIONS_FILE,
) -> None:
    """Check whether pmxcfs can replace the running daemon.

    This checks a copy of the database, the directories, the unit, the host's address, the version
    of Proxmox VE, quorum and HA. It changes nothing. The package runs it before it stops the C
    daemon or an earlier release.
    The exit status is 1 if there is an obstacle. Warnings do not affect it.

    \b
    Example:
      pmxcfs-ctl preflight
    """
    if os.geteuid() != 0:
        raise CommandError("only root can read the database: run sudo pmxcfs-ctl preflight")
    options, version = _read_options(options_file), proxmox.installed_version()
    obstacles = [each for each in startup_problems(options) if each.code != "other-daemon"]
    warnings = [*proxmox.check_version(version), *_check_options(options, options_file)]
    warnings += check_free_space(str(options.state_dir), free_bytes_of(options.state_dir))
    if busy := next((each for each in obstacles if each.code == "database-busy"), None):
        # The C daemon holds no locks, so only a pause in its writes gives a consistent copy.
        obstacles.remove(busy)
        sentence = "the database was not checked, because it changes too often to be copied"
        hint = "if the new daemon refuses it, the package starts the C daemon again"
        warnings.append(Advice("database-busy", sentence, (hint,)))
    obstacles += _check_drop_ins()
    # A new release may be the remedy for a sick node, but a trial needs a healthy one.
    is_upgrade = (options.run_dir / "control.sock").exists()
    ailments = warnings if is_upgrade else obstacles
    if version and not any(each.code == "no-address" for each in obstacles):
        ailments.extend(_check_rollback(options))
    if daemon_of(options.database) is None:
        warnings.append(Advice("not-running", "no daemon runs, so quorum and HA were not checked"))
    else:
        ailments.extend(_check_cluster(options))
        warnings += _check_ha(options)
    if as_json:
        findings = {"obstacles": obstacles, "warnings": warnings}
        report = {"passed": not obstacles, "pve_cluster": version, **findings}
        print(json.dumps(report, default=Advice.as_json))
    else:
        host = f"pve-cluster {version}" if version else "no Proxmox VE"
        verdict = "FAILED" if obstacles else "passed"
        out.print(f"Pre-flight check of {options.node_name} ({host}): {verdict}")
        for advice in (*obstacles, *warnings):
            rendering.show_advice(
                advice, rendering.BAD if advice in obstacles else rendering.WARNING
            )
    if obstacles:
        raise typer.Exit(1)


def _read_options(file: Path) -> Options:
    """Return the options with which the service would start."""
    is_absent = file == OPTIONS_FILE and not file.exists()
    text = "" if is_absent else file.read_text(errors="replace").replace("\\\n", "")
    settings = re.findall(r"""^\s*DAEMON_OPTS=("[^"]*"|'[^']*'|.*)""", text, re.MULTILINE)
    try:
        words = shlex.split(" ".join(shlex.split(settings[-1]))) if settings else []
    except ValueError:
        raise CommandError(f"DAEMON_OPTS in {file} lacks a closing quote: add it") from None
    return parse(words, is_service=True)


def _check_options(options: Options, file: Path) -> Iterator[Advice]:
    if options.ignored:
        sentence = "pmxcfs will ignore some of its options"
        yield Advice("options", sentence, (*options.ignored, f"correct them in {file}"))


def _check_drop_ins() -> Iterator[Advice]:
    """Yield a problem if a drop-in makes the daemon fork, as only the C daemon's unit expects."""
    if not SYSTEMD.is_dir():
        return
    paths = (run_tool("systemctl", "show", "-P", "DropInPaths", "pve-cluster") or "").split()
    text = "\n".join(run_tool("cat", path) or "" for path in paths).replace("\\\n", " ")
    settings = dict(re.findall(r"^\s*(\w+) *= *(.*)", text, re.MULTILINE))
    program, *words = settings.get("ExecStart", "").split() or [""]
    if not program.endswith("/pmxcfs") or "Type" in settings or "$" in "".join(words):
        return
    if not parse(words, is_service=True).is_foreground:
        yield Advice(
            "drop-in",
            "a drop-in of pve-cluster.service overrides ExecStart, so the start would fail",
            (f"remove its ExecStart lines, and reload systemd. Options belong in {OPTIONS_FILE}",),
            (f"grep -H ExecStart= {shlex.join(paths)}",),
        )


def _check_rollback(options: Options) -> Iterator[Advice]:
    for advice in start_checks.check_address(options.node_name):
        yield replace(advice, details=("the C daemon could not start again for a rollback",))


def _read_from_mount(options: Options, name: str) -> str:
    """Return a file's content; nothing if it is missing, or if the mount hangs."""
    return run_tool("cat", str(options.mountpoint / name)) or ""


def _check_cluster(options: Options) -> Iterator[Advice]:
    members = _read_from_mount(options, ".members")
    if not members:
        sentence = f"the running daemon does not serve {options.mountpoint}: repair that first"
        yield Advice("no-answer", sentence, (), (LOGS,))
    elif '"quorate": 1' not in members and _read_from_mount(options, "corosync.conf"):
        yield Advice(
            "no-quorum",
            "this node has no quorum: restore it first",
            (
                "the new daemon would be read-only, so you could not tell whether it works",
                "if pmxcfs was started by hand in local mode (-l), end it and start the service",
            ),
            ("corosync-quorumtool -s", "ps -C pmxcfs -o pid,args"),
        )


def _check_ha(options: Options) -> Iterator[Advice]:
    if re.search(r"^\w+:", _read_from_mount(options, "ha/resources.cfg"), re.MULTILINE):
        yield Advice(
            "ha-active",
            "HA manages guests in this cluster, and resets a node that has no /etc/pve for 60 s",
            (
                "replacing the daemon takes a few seconds, like an upgrade of pve-cluster",
                "for a first trial, move the HA guests off this node",
            ),
            recipe=Recipe.SWITCH_DAEMON,
        )
