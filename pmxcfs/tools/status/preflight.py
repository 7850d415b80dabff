"""``pmxcfs-ctl preflight``: checks whether this daemon can take over from the running one."""

import json
import os
import re
import shlex
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.advice import Advice
from pmxcfs.core.corosync.running import run_tool
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host import proxmox, start_checks
from pmxcfs.core.host.instance import daemon_of
from pmxcfs.core.options import Options, parse
from pmxcfs.core.terminal.output import AsJson, out
from pmxcfs.tools.explain.host_probes import free_bytes_of
from pmxcfs.tools.explain.no_answer import startup_problems
from pmxcfs.tools.explain.takeover_findings import OPTIONS_FILE, Takeover, takeover_advice
from pmxcfs.tools.status import report as rendering
from pmxcfs.tools.system.units import SYSTEMD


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
    facts = inspect_takeover(options_file)
    obstacles, warnings = takeover_advice(facts)
    version = facts.version
    if as_json:
        findings = {"obstacles": obstacles, "warnings": warnings}
        report = {"passed": not obstacles, "pve_cluster": version, **findings}
        print(json.dumps(report, default=Advice.as_json))
    else:
        host = f"pve-cluster {version}" if version else "no Proxmox VE"
        verdict = "FAILED" if obstacles else "passed"
        out.print(f"Pre-flight check of {facts.node} ({host}): {verdict}")
        for advice in (*obstacles, *warnings):
            rendering.show_advice(
                advice, rendering.BAD if advice in obstacles else rendering.WARNING
            )
    if obstacles:
        raise typer.Exit(1)


def inspect_takeover(options_file: Path) -> Takeover:
    """Collect the facts, without changing anything."""
    options = _read_options(options_file)
    version = proxmox.installed_version()
    show = ("systemctl", "show", "-P", "DropInPaths", "pve-cluster")
    drop_ins = ((SYSTEMD.is_dir() and run_tool(*show)) or "").split()
    is_running = daemon_of(options.database) is not None

    def read(name: str) -> str:
        """Return a file's content; nothing if it is missing, or if the mount hangs."""
        return (is_running and run_tool("cat", str(options.mountpoint / name))) or ""

    members = read(".members")
    return Takeover(
        node=options.node_name,
        version=version,
        options_file=str(options_file),
        ignored_options=options.ignored,
        state_dir=str(options.state_dir),
        free_bytes=free_bytes_of(options.state_dir),
        start_problems=[*startup_problems(options)],
        address_problems=[*start_checks.check_address(options.node_name)] if version else (),
        drop_ins={path: run_tool("cat", path) or "" for path in drop_ins},
        is_upgrade=(options.run_dir / "control.sock").exists(),
        is_running=is_running,
        mountpoint=str(options.mountpoint),
        members=members,
        has_corosync_conf=bool(members and read("corosync.conf")),
        ha_resources=members and read("ha/resources.cfg"),
    )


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
