"""Without a marker, the journal shows whether a stop has left saves only in the spool."""

from pathlib import Path

import pytest

from pmxcfs.tools.explain.stop_findings import unstored_at_s
from pmxcfs.tools.system.logs import LogLine

DATABASE = Path("/var/lib/pve-cluster/config.db")
RECOVERED = "[database] warning: recovered changes from a log, because … (changes=3 log={})"
MESSAGES = {
    "fails": "[main] crit: cannot write the last changes to the disk (the disk is full): repair "
    f"it, and start pmxcfs before the next reboot, or they never reach {DATABASE}",
    "warns": "[database] warning: the database has not taken the last changes: a reboot now would "
    f"lose them (database={DATABASE})",
    "elsewhere": "[main] crit: cannot write the last changes to the disk … /tmp/config.db",
    "spool": RECOVERED.format("/run/pve-cluster/config.db-spool-0123456789abcdef"),
    "copy": RECOVERED.format(f"{DATABASE}-redo"),
    "ready": "[main] info: ready (mode=standalone)",
    "ends": "[main] info: ended cleanly",
    "ends-json": '{"priority": "info", "domain": "main", "message": "ended cleanly", "facts": {}}',
}


@pytest.mark.parametrize(
    ("story", "position"),
    [
        ("ready ends ready", None),
        ("ready warns fails", 2),
        ("ready warns fails ready", 2),
        ("ready warns ready", 1),  # killed while it waited for the disk
        ("ready warns ends ready", None),
        ("fails spool ready", None),
        ("fails copy ready", 0),  # the copy is from an earlier second of the stop
        ("fails ready spool ready", 0),  # a crash after the reboot
        ("fails ready ends", None),
        ("fails ready ends-json", None),
        ("fails ready fails spool ready", None),
        ("elsewhere ready", None),
    ],
)
def test_a_loss_is_reported_until_the_spool_is_replayed_or_a_stop_is_clean(story, position):
    lines = [LogLine(at, "pmxcfs", MESSAGES[name]) for at, name in enumerate(story.split())]
    assert unstored_at_s(lines, DATABASE) == position
