"""Reports what preceded an unexpected reset of this host.

The evidence is the end of the previous boot's logs, and what other nodes wrote to the cluster log.
"""

import re
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final

from pmxcfs.core.advice import Advice
from pmxcfs.core.terminal.output import format_time
from pmxcfs.tools.explain.facts import Facts, Reset
from pmxcfs.tools.system.logs import LogLine

RELEVANT_S: Final = 90
"""A fault that ended longer than this before the end of the log did not cause the reset."""

_EVIDENCE: Final = {
    "a link went down": r"(host: \d+ link: \d+|NIC Link) is [dD]own",
    "corosync retransmitted messages": r"Retransmit List",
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
    "the host ran out of memory": r"Out of memory: Kill",
    "/etc/pve was unmounted": r"another program unmounted",
    "pmxcfs stopped": r"pve-cluster\.service: (Deactivated|Failed with|Watchdog timeout)",
    "corosync stopped": r"Stopping corosync\.service|corosync\.service: (Deactivated|Failed with)",
    "an HA service failed": r"pve-ha-.rm\.service: Failed with|did not stop watchdog",
    "the HA lock was not renewed": r"\b{node} has not renewed its HA lock|lost lock 'ha_agent_",
    "the watchdog expired": r"watchdog (expired|is about to expire)",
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


def unexpected_reset(facts: Facts) -> Iterator[Advice]:
    """Report that the previous boot ended without a shutdown."""
    if reset := facts.reset:
        period = f"--since @{reset.lines[0].time_s:.0f} --until @{reset.booted_s:.0f}"
        check = f"journalctl {period} -u corosync -u pve-cluster"
        yield reset_advice(reset, facts.status["node"], facts.on(facts.peer_names[:1], check))


def reset_advice(reset: Reset, node: str, elsewhere: Sequence[str] = ()) -> Advice:
    """Tell what preceded the reset of ``node``. ``elsewhere`` are checks on other nodes."""
    booted_s, lines, cluster_log = reset
    own = [line._replace(source="cluster log") for line in cluster_log if line.source == node]
    witnesses = [
        line._replace(source=f"seen by {line.source}")
        for line in cluster_log
        if line.source != node and line.text.startswith(f"{node} ")
        if line.time_s >= lines[-1].time_s - RELEVANT_S
    ]
    events = _events(sorted([*lines, *own, *witnesses]), node)
    details = [
        f"{format_time(line.time_s)} {line.source}: {line.text}"
        for line in sorted({*events.values(), *witnesses[-2:]})
    ]
    details.append(
        f"the journal of the previous boot ends at {format_time(lines[-1].time_s)}; later lines "
        "may be lost"
    )
    if not events:
        details.append(
            "a power failure or a kernel crash leaves nothing in the log, and a disk failure may "
            "not be logged either"
        )
    if not witnesses:
        details.append("no other node has reported anything about this host in the cluster log")
    story = f"before that, {', then '.join(events)}" if events else "its own log shows no cause"
    sentence = f"this host restarted at {format_time(booted_s)} without a shutdown: {story}"
    return Advice("reset", sentence, tuple(details), ("journalctl -b -1 -n 100", *elsewhere))


def _events(lines: Sequence[LogLine], node: str) -> dict[str, LogLine]:
    """Return the line with which each kind of fault last began, in the order of their times."""
    events: dict[str, LogLine] = {}
    for meaning, pattern in _EVIDENCE.items():
        search = re.compile(pattern.format(node=re.escape(node))).search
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
