"""Reports that the daemon's last stop could not store its last changes."""

from collections.abc import Iterator
from pathlib import Path

from pmxcfs.advice import Advice
from pmxcfs.tools.diagnosis.facts import LOGS, Facts
from pmxcfs.tools.output import format_time
from pmxcfs.tools.system.c_daemon.probes import unless_stalled


def failed_stop(database: Path) -> list[Advice]:
    """Return the finding, if the stop has left its marker beside the database."""
    from pmxcfs.storage.unstored import marker_of  # late, as it loads SQLite

    marker = marker_of(database)
    found = unless_stalled(marker.stat)
    if found is None:
        return []
    when = format_time(found.st_mtime)
    sentence = f"pmxcfs could not store its last changes when it stopped at {when}"
    details = (
        "they stay in /run until a reboot: free space or repair the disk, and start pmxcfs first",
        "after a reboot, this node has lost them. A cluster node copies them from any node that "
        "has them. Otherwise check the last changes before that time, and repeat them",
        f"this is reported until the next clean stop, or until you remove {marker}",
    )
    return [Advice("unstored-changes", sentence, details, (LOGS,))]


def unstored_changes(facts: Facts) -> Iterator[Advice]:
    """Report what ``failed_stop`` has found beside a running daemon."""
    yield from facts.failed_stop
