"""Finds out whether the quorum device gives its vote, with ``corosync-quorumtool``."""

import re
import subprocess
from pathlib import Path

from pmxcfs.conf.text import settings_of

COMMAND = ("corosync-quorumtool", "-s", "-i")
ANSWER_S_MAX = 5.0


def device_votes_in(text: str) -> int:
    """Return the votes that the device gives, from the output of ``corosync-quorumtool``."""
    row = re.search(r"^\s*0\s+(\d+)\s+.*Qdevice", text, re.MULTILINE)
    return int(row[1]) if row else 0


def device_votes(corosync_conf: Path) -> int | None:
    """Return the votes that the device gives now; None without one, or if that is unknown.

    Takes some seconds at most.
    """
    try:
        if not settings_of(corosync_conf.read_bytes()).has_device:
            return None
        answer = subprocess.run(
            COMMAND,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=ANSWER_S_MAX,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return device_votes_in(answer.stdout) if "Votequorum information" in answer.stdout else None
