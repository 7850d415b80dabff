"""Queries the running corosync through its command-line tools, with a timeout for each call."""

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.corosync_conf.this_host import text_in_use
from pmxcfs.core.host.children import prefetch

_CHOSEN_S = os.environ.get("PMXCFS_TOOL_TIMEOUT_S", "")  # for emulated machines
ANSWER_S_MAX = float(_CHOSEN_S) if _CHOSEN_S.isdecimal() else 3.0
"""The timeout for a corosync tool. They normally take milliseconds, or a second under load."""

QUORUMTOOL = ("corosync-quorumtool", "-s", "-i")
"""The command that shows the votes. -i avoids name lookups, which are slow if DNS is down."""

_VOTE_LABELS = {"expected": "Expected votes", "present": "Total votes", "needed": "Quorum"}


def run_tool(*command: str) -> str | None:
    """Run a command and return its output: empty if it is not installed, None on timeout."""
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
    prefetch(command[0], path)
    try:
        ended = run_briefly(command, {**os.environ, "PATH": path, "LC_ALL": "C"})
    except OSError:
        return ""
    return None if ended is None else ended.stdout.decode(errors="replace")


def run_briefly(
    command: Sequence[str],
    environment: Mapping[str, str],
    timeout_s: float | None = None,
    given: bytes | None = None,
    stderr: int = subprocess.PIPE,
) -> subprocess.CompletedProcess[bytes] | None:
    """Run a command; None on timeout. One that hangs on a mount or a disk is left behind."""
    pipe = subprocess.PIPE
    stdin = subprocess.DEVNULL if given is None else pipe
    child = subprocess.Popen(command, stdin=stdin, stdout=pipe, stderr=stderr, env=environment)
    try:
        output, errors = child.communicate(given, timeout=timeout_s or ANSWER_S_MAX)
    except subprocess.TimeoutExpired:
        child.kill()
        with suppress(subprocess.TimeoutExpired):
            child.wait(ANSWER_S_MAX)
        return None
    finally:
        for stream in filter(None, (child.stdin, child.stdout, child.stderr)):
            stream.close()
    return subprocess.CompletedProcess(command, child.returncode, output, errors)


def votes_in(text: str) -> dict[str, int] | None:
    """Parse the expected, present and needed votes from corosync-quorumtool's output, if listed."""
    votes = {}
    for key, label in _VOTE_LABELS.items():
        found = re.search(rf"^{label}:\s+(\d+)", text, re.MULTILINE)
        if found is None:
            return None
        votes[key] = int(found[1])
    return votes


def parse_device_votes(text: str) -> int:
    """Parse the votes that the quorum device casts from corosync-quorumtool's output."""
    row = re.search(r"^\s*0\s+(\d+)\s+.*Qdevice", text, re.MULTILINE)
    return int(row[1]) if row else 0


def device_votes(corosync_conf: Path) -> int | None:
    """Return the votes that the quorum device casts now; None if unknown or there is no device."""
    if not settings_of(text_in_use(corosync_conf)).has_device:
        return None
    text = run_tool(*QUORUMTOOL) or ""
    return parse_device_votes(text) if "Votequorum information" in text else None


def settings(*prefixes: str) -> dict[str, str]:
    """Return the values in corosync's configuration map whose keys have these prefixes."""
    text = run_tool("corosync-cmapctl", *prefixes) or ""
    return dict(re.findall(r"^(\S+) \(\w+\) = (.*)$", text, re.MULTILINE))


def version() -> int:
    """Return the config_version that corosync uses; 0 if corosync does not respond."""
    with suppress(KeyError, ValueError):
        return int(settings("totem.")["totem.config_version"])
    return 0


def versions_of_nodes() -> dict[int, int]:
    """Return the config_version that corosync uses on each reachable node, by node id."""
    values = settings("runtime.members.")
    return {
        int(key.split(".")[2]): int(value)
        for key, value in values.items()
        if key.endswith(".config_version")
        and values.get(f"{key.rpartition('.')[0]}.status") == "joined"
    }


def down_links() -> dict[int, set[int]]:
    """Return the numbers of the links that corosync reports as disconnected, by node id."""
    found: dict[int, set[int]] = {}
    for part in (run_tool("corosync-cfgtool", "-s") or "").split("LINK ID ")[1:]:
        for node_id in re.findall(r"nodeid:?\s+(\d+):\s+disconnected", part):
            found.setdefault(int(node_id), set()).add(int(part.split()[0]))
    return found


def reload() -> bool:
    """Make corosync reload its configuration on all nodes.

    Return false if the local corosync has rejected its corosync.conf.
    """
    output = run_tool("corosync-cfgtool", "-R") or ""
    return not output.startswith("Reloading") or "Done" in output
