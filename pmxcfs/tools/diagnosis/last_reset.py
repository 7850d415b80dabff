"""Reports what preceded an unexpected reset of this host.

The evidence is the end of the previous boot's logs, and what other nodes wrote to the cluster log.
"""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from pmxcfs.advice import Advice, Unclassified
from pmxcfs.conf.parser import settings_of
from pmxcfs.conf.this_host import another_node, text_in_use
from pmxcfs.corosync.running import run_tool
from pmxcfs.errors import CommandError
from pmxcfs.options import COROSYNC_CONF, host_name
from pmxcfs.tools.client import UnreachableError, follow
from pmxcfs.tools.diagnosis.logs import LogLine, corosync_log, journal
from pmxcfs.tools.output import format_time
from pmxcfs.tools.status.cluster_view import quote_argument

REPORTED_S: Final = 7 * 86_400
BEFORE_S: Final = 900
"""How much of the time before a reset is searched. A stalled disk leads to one in six minutes."""

RELEVANT_S: Final = 90
"""A fault that ended longer than this before the end of the log did not cause the reset."""

_OWN_REPORT: Final = "cluster log"
_SHUTDOWN: Final = ("_PID=1", "UNIT=shutdown.target")
_JOURNAL_STARTED: Final = "MESSAGE_ID=f77379a8490b408bbe5f6940505a777b"
_EVIDENCE: Final = {
    "a link went down": r"(host: \d+ link: \d+|NIC Link) is [dD]own",
    "corosync resent messages": r"Retransmit List",
    "corosync got no CPU time": r"was not scheduled",
    "corosync formed the same membership again": r"was formed\. Members\s*$",
    "corosync hung, or delivered nothing": r"corosync (is not responding|has not delivered)",
    "nodes dropped out": r"Failed to receive the leave message",
    "quorum was lost": r"node lost quorum",
    "the disk stalled": r"the disk is (not responding|stalled)",
    "the database could not be written": r"refusing changes until|the disk cannot be written",
    "a disk hung or failed": r"blocked for more than|I/O error",
    "changes were only in memory": r"a reboot or reset loses them",
    "a disk was full": r"No space left on device|disk is full",
    "memory ran out": r"Out of memory: Kill",
    "/etc/pve was unmounted": r"another program unmounted",
    "pmxcfs stopped": r"pve-cluster\.service: (Deactivated|Failed with|Watchdog timeout)",
    "corosync stopped": r"Stopping corosync\.service|corosync\.service: (Deactivated|Failed with)",
    "an HA service failed": r"pve-ha-.rm\.service: Failed with|did not stop watchdog",
    "the HA lock was not renewed": r"\b{node} has not renewed its HA lock|lost lock 'ha_",
    "the watchdog ran out": r"watchdog (expired|is about to expire)",
}
_RECOVERIES: Final = {
    "a link went down": r"\1 is [uU]p|Started corosync.service",
    "the disk stalled": "disk is responding again|database can be written|Started pve-cluster",
    "the database could not be written": "accepting changes|Started pve-cluster",
    "quorum was lost": "node has quorum",
    "pmxcfs stopped": "Started pve-cluster.service",
    "corosync stopped": "Started corosync.service",
}
"""The lines that end an event. Without its duration, a mere restart would look like the cause."""


def last_reset(run_dir: Path) -> Iterator[Advice]:
    """Yield a notice if the previous boot ended without a shutdown, within the last week."""
    lines = journal("--boot=-1", count=2000)
    # A query that times out (None) is no evidence of a reset.
    if not lines or run_tool("journalctl", "--quiet", "--boot=-1", *_SHUTDOWN) != "":
        return
    started = journal("--boot=0", _JOURNAL_STARTED)
    booted_s = started[0].time_s if started else time.time() - time.monotonic()
    if time.time() - booted_s > REPORTED_S:
        return
    conf = settings_of(text_in_use(COROSYNC_CONF))
    lines = sorted([*lines, *corosync_log(conf, lines[-1].time_s - BEFORE_S, booted_s)])
    since_s = lines[-1].time_s - BEFORE_S
    # If the disk stalled, only the other nodes have kept what this node reported afterwards.
    reports = [line for line in _cluster_log(run_dir) if since_s <= line.time_s <= booted_s]
    witnesses = [
        line
        for line in reports
        if line.source != _OWN_REPORT and line.time_s >= lines[-1].time_s - RELEVANT_S
    ]
    events = _events(sorted(line for line in (*lines, *reports) if line.time_s >= since_s))
    details = [
        f"{format_time(line.time_s)} {line.source}: {line.text}"
        for line in sorted({*events.values(), *witnesses[-2:]})
    ]
    details.append(f"its log ends at {format_time(lines[-1].time_s)}; later lines may be lost")
    if not events:
        details.append(
            "a power failure or a kernel crash leaves no trace, and a disk may leave none"
        )
    if not witnesses:
        details.append("the cluster log has no report of another node about it")
    commands = ["journalctl -b -1 -n 100"]
    if peer := another_node(COROSYNC_CONF):
        period = f"--since @{since_s:.0f} --until @{booted_s:.0f}"
        commands.append(
            f"ssh {quote_argument(peer)} journalctl {period} -u corosync -u pve-cluster"
        )
    story = f"before that, {', then '.join(events)}" if events else "its own log shows no cause"
    sentence = f"this host restarted at {format_time(booted_s)} without a shutdown: {story}"
    yield Unclassified("reset", sentence, tuple(details), tuple(commands))


def _events(lines: Sequence[LogLine]) -> dict[str, LogLine]:
    """Return the line with which each kind of fault last began, in the order of their times."""
    events: dict[str, LogLine] = {}
    for meaning, pattern in _EVIDENCE.items():
        search = re.compile(pattern.format(node=re.escape(host_name()))).search
        starts: dict[float, LogLine] = {}  # by the time at which the fault ended
        for index, line in enumerate(lines):
            may_last = meaning in _RECOVERIES or line.time_s >= lines[-1].time_s - RELEVANT_S
            if may_last and (match := search(line.text)):
                recovery = match.expand(_RECOVERIES.get(meaning, ""))
                later = lines[index:] if recovery else ()
                ends = (each.time_s for each in later if re.search(recovery, each.text))
                starts.setdefault(next(ends, inf), line)
        if starts and (end_s := max(starts)) >= lines[-1].time_s - RELEVANT_S:
            duration = "" if end_s == inf else f" for {end_s - starts[end_s].time_s:.0f} s"
            events[meaning + duration] = starts[end_s]
    return dict(sorted(events.items(), key=lambda event: _began_s(event[1])))


def _began_s(line: LogLine) -> float:
    """Return when a fault began: the daemon reports a wait only after it has lasted a while."""
    waited = re.search(r"waited_s=(\d+)", line.text)
    return line.time_s - (int(waited[1]) if waited else 0)


def _cluster_log(run_dir: Path) -> Iterator[LogLine]:
    """Yield this daemon's entries in the cluster log, and those of others about its HA lock."""
    with suppress(UnreachableError, CommandError):
        for answer in follow(run_dir, "log", is_endless=False, count=10_000, follow=False):
            entry = answer["entry"]
            if (entry["node"], entry["tag"]) == (host_name(), "pmxcfs"):
                yield LogLine(entry["time"], _OWN_REPORT, entry["msg"])
            elif entry["msg"].startswith(f"{host_name()} has not renewed its HA lock"):
                yield LogLine(entry["time"], f"seen by {entry['node']}", entry["msg"])
