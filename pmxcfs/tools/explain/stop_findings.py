"""Reports that the daemon's last stop could not store its last changes.

The stop leaves a marker beside the database. A disk that is read-only, stalled or full may refuse
even that, so the daemon's messages in the journal count too.
"""

import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from pmxcfs.core.advice import Advice
from pmxcfs.core.terminal.output import format_time
from pmxcfs.tools.explain.facts import Facts
from pmxcfs.tools.explain.host_probes import REPORTED_S
from pmxcfs.tools.system.c_daemon.probes import unless_stalled
from pmxcfs.tools.system.logs import LogLine, journal

_UNSTORED: Final = ("cannot write the last changes to the disk", "a reboot now would lose them")
_RECOVERED: Final = "recovered changes from a log"
_READY: Final = '(info: |"message": ")ready'
_ENDED: Final = '(info: |"message": ")ended cleanly'


def failed_stop(database: Path) -> list[Advice]:
    """Return the finding, if the stop has left its marker, or its message in the journal."""
    from pmxcfs.core.storage.logs import marker_of  # late, as it loads SQLite

    marker = unless_stalled(marker_of(database).stat)
    stopped_s = marker.st_mtime if marker else unstored_at_s(_stops_and_starts(), database)
    if stopped_s is None:
        return []
    when = format_time(stopped_s)
    sentence = f"pmxcfs could not store its last changes when it stopped at {when}"
    details = (
        "the changes stay in /run until the next reboot: before you reboot, free some space or "
        "repair the disk, and start pmxcfs",
        "if the host has rebooted since then, the changes are lost on this node, unless pmxcfs-db "
        "settle has stored them. In a cluster, the node copies them from any node that has them. "
        "Otherwise, check the last changes before that time, and repeat them",
        "this is reported until the next clean stop",
    )
    check = f"journalctl -u pve-cluster --until @{int(stopped_s) + 5} -n 50"
    return [Advice("unstored-changes", sentence, details, (check,))]


def _stops_and_starts() -> list[LogLine]:
    pattern = "|".join((*_UNSTORED, _RECOVERED, _READY, _ENDED))
    since = f"--since=@{int(time.time()) - REPORTED_S}"
    return journal("SYSLOG_IDENTIFIER=pmxcfs", "_UID=0", since, f"--grep={pattern}", count=400)


def unstored_at_s(lines: Sequence[LogLine], database: Path) -> float | None:
    """Return when a stop left saves only in the spool; None if none did, or that is resolved.

    As with the marker, a start that replays the spool resolves it, and so does a clean stop.
    """
    from pmxcfs.core.storage import spool  # late, as it loads the storage

    stopped_s = None
    has_started = False
    for line in lines:
        if str(database) in line.text and any(each in line.text for each in _UNSTORED):
            stopped_s = line.time_s
            has_started = False
        elif re.search(_ENDED, line.text):
            stopped_s = None
        elif re.search(_READY, line.text):
            has_started = True  # the spool of a later crash is another one
        elif _RECOVERED in line.text and spool.NAME in line.text and not has_started:
            stopped_s = None
    return stopped_s


def unstored_changes(facts: Facts) -> Iterator[Advice]:
    """Report what ``failed_stop`` has found beside a running daemon."""
    yield from facts.failed_stop
