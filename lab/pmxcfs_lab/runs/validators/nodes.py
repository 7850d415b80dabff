"""Validators for nodes: convergence, response times, kept trees, and crashes."""

import hashlib
import re
from collections import Counter

from pmxcfs_lab.cluster import status
from pmxcfs_lab.node.log_stamps import without_stamps
from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import FaultInterval, Finding, Interval, Recording, digests
from pmxcfs_lab.runs.run_format import VALUES_OF, Exit
from pmxcfs_lab.runs.traffic import BOUND_S, BOUNDS_S
from pmxcfs_lab.runs.validators.availability import STALLS

OWN_DISK_WITHIN_S = 60.0
"""How long an fsync waits for its own node's disk. Source: docs/guarantees.md."""

CLOCK_STEP_S = 1.0
"""The precision of a daemon's start time."""


def bounds(recording: Recording, finding: Finding) -> None:
    """Every call is answered within its time limit. Time while a daemon is frozen is excluded."""
    finding.examined = len(recording.calls)
    hangs = [
        span
        for span in recording.spans
        if span.kind == "hang" and span.fault.get("service") in ("pmxcfs", "all")
    ]
    stalls = [span for span in recording.spans if span.kind in STALLS]
    for call in recording.calls:
        ended_s = min(call.ended_s, recording.final.t)
        waited_s = ended_s - call.began_s
        for span in hangs:
            hung_s = min(ended_s, span.ended_s) - max(call.began_s, span.began_s)
            if hung_s > 0 and span.affects(call.node):
                waited_s -= hung_s
        bound_s = BOUNDS_S.get(call.name, BOUND_S)
        if call.name == "fsync" and any(
            span.affects(call.node) and span.overlaps(call.began_s, ended_s) for span in stalls
        ):
            bound_s += OWN_DISK_WITHIN_S
        if waited_s > bound_s and call.errno != "died":  # "died": older recordings, dead client
            end = "is not answered" if call.outcome == "unanswered" else "was answered"
            words = (
                f"A call hung: the {call.name} of {call.path} by {call.client} "
                f"{end} after {waited_s:.1f} s, and the limit is {bound_s:.0f} s"
            )
            all_hung_s = ended_s - call.began_s - waited_s
            stalled_s = recording.stalls.explaining_s(call.began_s, ended_s, bound_s + all_hung_s)
            finding.violated_by(call, words, call.began_s + bound_s, stalled_s=stalled_s)


def equality(recording: Recording, finding: Finding) -> None:
    """After all faults are healed, all nodes have the same files, status, values and databases.

    The values are the key-value status data that nodes publish through IPC, and exist only in
    memory. When the publishing daemon exits, the other nodes keep its values, but nodes that join
    later do not get them. So a node's values are only compared if its most recently started daemon
    has published some. Source: docs/formats.md, "Key-value group".
    """
    final = recording.final
    # A node that the host has made late is not compared. All others must agree regardless.
    nodes = {name: node for name, node in final.nodes.items() if name not in final.late}
    finding.examined = sum(len(node.tree) for node in nodes.values())
    if final.not_settled is not None:
        words = f"After the faults, the nodes did not converge: {final.not_settled}"
        finding.violated(final.t, words, stalled_s=final.stalled_s)
    if not nodes:
        return
    for line in status.differences({name: node.tree for name, node in nodes.items()})[:5]:
        finding.violated(final.t, f"At the end, the nodes disagree about /etc/pve/{line}")
    shown = {"the rows of config.db are": {name: node.rows for name, node in nodes.items()}}
    # Values from a node's previous daemon may differ: nodes that were there still hold them, but
    # nodes that joined after it exited never received them.
    unpublished = {
        VALUES_OF.format(node=name) for name in nodes if not _publishes_values(recording, name)
    }
    for view in sorted({view for node in nodes.values() for view in node.views}):
        if view in unpublished:
            finding.excused += 1
        else:
            shown[f"{view} is"] = {name: node.views.get(view) for name, node in nodes.items()}
    for what, texts in shown.items():
        common, _ = Counter(texts.values()).most_common(1)[0]
        for name, text in texts.items():
            if text != common:
                here, there = (str(value or "nothing")[:120] for value in (text, common))
                words = (
                    f"At the end, {what} different: {name} has {here}, but most nodes have {there}"
                )
                # The member list follows the ring, which a stall can break at any time.
                stalled_s = final.stalled_s if what == ".members is" else 0.0
                finding.violated(final.t, words, name, stalled_s=stalled_s)


def _publishes_values(recording: Recording, node: str) -> bool:
    """Whether a node has written to the key-value status store since its pmxcfs last started.

    The result is also True if that start time is unknown.
    """
    since_unix_s = recording.final.nodes[node].daemon_since_unix_s
    if since_unix_s is None:
        return True
    since_s = since_unix_s + CLOCK_STEP_S - recording.run.started_unix_s
    return any(
        call.name == "publish" and call.node == node and call.is_ok and call.began_s >= since_s
        for call in recording.calls
    )


def keeping(recording: Recording, finding: Finding) -> None:
    """Changes that a synchronisation discards are backed up, and plain restarts discard nothing."""
    # If the run's only faults were daemon restarts, no node may have a kept tree.
    if recording.spans and all(map(_is_restart, recording.spans)):
        for name, seen in recording.final.nodes.items():
            finding.examined += 1
            for tree in seen.kept:
                words = f"Restarts alone caused changes to be discarded; they are kept in {tree}"
                finding.violated(recording.final.t, words, name)
    for span in (span for span in recording.spans if span.kind == "edit_alone"):
        node = str(span.fault["node"])
        count = int(span.fault["files"])
        finding.examined += count
        seen = recording.final.nodes[node]
        trees = [digests(seen.tree), *seen.kept.values()]
        edits = {f"edits-{node}/{number}": f"edit {number}" for number in range(1, count + 1)}
        lost = [
            path
            for path, text in edits.items()
            if hashlib.sha256(text.encode()).hexdigest() not in [tree.get(path) for tree in trees]
        ]
        if lost:
            words = f"{len(lost)} files written on {node} in local mode are lost: {lost[0]}, ..."
            is_unread = node in recording.final.late and not seen.tree
            stalled_s = recording.final.stalled_s if is_unread else 0.0
            finding.violated(span.ended_s, words, node, stalled_s=stalled_s)


def _is_restart(span: FaultInterval) -> bool:
    """Whether a fault merely restarts daemons, and therefore must not lose any change.

    That is true for a clean stop of any daemon, a cluster-wide restart of pmxcfs, and killing
    pmxcfs while corosync keeps running.
    """
    # A stop or kill amounts to a restart, since the lab starts the daemon again afterwards.
    is_killed = span.kind == "kill" and span.fault.get("service") == "pmxcfs"
    return is_killed or span.kind in ("stop", "restart_all")


CRASH_MESSAGE = re.compile(
    r"Traceback \(most recent call last\)|Segmentation fault|core dumped|[Aa]ssertion .*failed"
    r"|AddressSanitizer|double free|corrupted size|stack smashing|MemoryError"
)
ERROR_PREFIX = re.compile(r"^(?:[^\[]*\[\d+\]: )?\[[\w-]+\] (?:error|crit): ")
"""Matches the prefix of a log line with the level error or crit, also in a journal."""

_HANGING = re.compile(r"hang|stop|storm|slow|disk|freeze|cold")
_DISKS = re.compile(r"disk|io_|torn|flip|power")
EXPECTED: dict[str, re.Pattern[str]] = {
    "the end takes too long": _HANGING,
    "unmounting takes too long": _HANGING,
    "cannot write to the database": _DISKS,
    "the database failed": _DISKS,
    "the database is lost": _DISKS,
    "cannot empty the write-ahead log": re.compile(rf"{_DISKS.pattern}|clock"),
    "kept the tree that is in memory": _DISKS,
    "a restart may lose the tree": _DISKS,
    "cannot open /var/lib/pve-cluster/config.db": re.compile(r"disk"),
    "cannot use /var/lib/pve-cluster/config.db: IOError": re.compile(r"disk"),
    "cannot use /var/lib/pve-cluster/config.db": re.compile(r"flip|damaged"),
}
"""Maps the start of an error message to a pattern for the fault kinds that may cause it.

The messages of earlier releases are included.
"""

CRASH_STATUSES = frozenset(128 + number for number in (4, 6, 7, 8, 11))
"""Exit statuses for SIGILL, SIGABRT, SIGBUS, SIGFPE and SIGSEGV."""

EXIT_DELAY_S_MAX = 10.0

SHUTDOWN_TIMEOUTS = tuple(text for text, faults in EXPECTED.items() if faults is _HANGING)
SHUTDOWN_S = 10.0
"""The errors that report a missed deadline of the daemon's shutdown, and that deadline."""

WATCHDOG_TIMEOUT = "pve-cluster.service: Watchdog timeout"
WATCHDOG_S = 20.0
ABORTED = 128 + 6
"""On a machine, systemd logs this and aborts a daemon that has been silent for so long."""


def crashes(recording: Recording, finding: Finding) -> None:
    """No daemon crashes or logs an unexpected error, and daemons only exit because of a fault."""
    kinds = " ".join(span.kind for span in recording.spans)
    expected = tuple(beginning for beginning, faults in EXPECTED.items() if faults.search(kinds))
    c_daemons = LossRules(recording).c_daemons
    for node, logs in recording.logs.items():
        is_this_release = recording.run.binaries.get(node) is None and node not in c_daemons
        for name, text in logs.items():
            for line in without_stamps(text).splitlines():
                finding.examined += 1
                prefix = ERROR_PREFIX.match(line) if is_this_release else None
                is_serious = prefix and not line.startswith(expected, prefix.end())
                if is_serious or CRASH_MESSAGE.search(line):
                    is_timeout = prefix and line.startswith(SHUTDOWN_TIMEOUTS, prefix.end())
                    finding.violated(
                        recording.final.t,
                        f"{node} logged an unexpected error in {name}: {line[:300]}",
                        node,
                        stalled_s=_stall_of_a_shutdown(recording) if is_timeout else 0.0,
                    )
    for exit_ in recording.final.exits:
        causes = [
            span
            for span in recording.spans
            if (span.affects(exit_.node) or span.kind == "stale_winner")
            and span.began_s - 1 <= exit_.t
        ]
        by_fault = any(exit_.t <= span.ended_s + EXIT_DELAY_S_MAX for span in causes)
        if exit_.status in CRASH_STATUSES or not by_fault:
            words = (
                f"On {exit_.node}, {exit_.service} exited with status {exit_.status}, "
                "which no fault explains"
            )
            stalled_s = _stall_before_exit(recording, exit_, causes)
            finding.violated(exit_.t, words, exit_.node, stalled_s=stalled_s)


def _stall_of_a_shutdown(recording: Recording) -> float:
    """Return the stalled time if it dominated a time at which a daemon may have been stopping."""
    end_s = max([recording.final.t, *(stall.ended_s for stall in recording.stalls.all)])
    times = [*recording.spans, Interval(recording.final.t, end_s)]
    return max(
        (
            recording.stalls.dominating_s(stall.began_s, stall.began_s + SHUTDOWN_S)
            for stall in recording.stalls.all
            if any(time.overlaps(stall.began_s, stall.ended_s) for time in times)
        ),
        default=0.0,
    )


def _stall_before_exit(recording: Recording, exit_: Exit, causes: list[FaultInterval]) -> float:
    """Return the stalled time that can explain an exit, or 0. No stall explains a real crash."""
    logs = recording.logs.get(exit_.node, {}).values()
    if exit_.status == ABORTED and any(WATCHDOG_TIMEOUT in text for text in logs):
        return recording.stalls.dominating_s(exit_.t - WATCHDOG_S, exit_.t)
    if exit_.status in CRASH_STATUSES or not causes:
        return 0.0
    # A fault has ended the daemon, and the lab may only have noticed that late.
    ended_s = max(span.ended_s for span in causes)
    return recording.stalls.explaining_s(ended_s, exit_.t, EXIT_DELAY_S_MAX)
