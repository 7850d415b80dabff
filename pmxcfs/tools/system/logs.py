"""Reads recent lines from the journal and from corosync's log file, each with a timeout."""

import re
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from pmxcfs.core.corosync.running import run_tool
from pmxcfs.core.corosync_conf.parser import Configuration

LINES_MAX: Final = 10_000
JOURNAL_SOCKET: Final = Path("/run/systemd/journal/socket")

_JOURNAL_LINE: Final = re.compile(r"^(\d+\.\d+) \S+ ([^\s:\[]+)\S*: +(.*)$", re.MULTILINE)
_FILE_LINE: Final = re.compile(
    r"^(\w{3} +\d+ [\d:]{8})(\.\d+)? .*?(\[[A-Z ]{6}\].*)$", re.MULTILINE
)


class LogLine(NamedTuple):
    """A message, its UNIX time, and the program or node that logged it."""

    time_s: float
    source: str
    text: str


def journal(*filters: str, count: int = LINES_MAX) -> list[LogLine]:
    """Return the last entries that match these arguments of journalctl, oldest first."""
    return _query(*filters, count=count) or []


def lines_of_process(pid: int, since_s: float, pattern: str) -> list[LogLine] | None:
    """Return a process's last lines that match; None if there is no journal, or it is too slow."""
    filters = (f"_PID={pid}", "--boot", f"--since=@{int(since_s) - 1}", f"--grep={pattern}")
    return _query(*filters, count=20) if JOURNAL_SOCKET.exists() else None


def _query(*filters: str, count: int) -> list[LogLine] | None:
    options = ("--quiet", "--reverse", "--output=short-unix", f"--lines={count}")
    if (output := run_tool("journalctl", *options, *filters)) is None:
        return None
    lines = _JOURNAL_LINE.findall(output)
    return [LogLine(float(time_s), source, text) for time_s, source, text in reversed(lines)]


def corosync_log(conf: Configuration, since_s: float, until_s: float) -> list[LogLine]:
    """Return what corosync logged in a period, from wherever ``conf`` makes it log."""
    path = conf.value("logging.logfile")
    lines = []
    if path and conf.value("logging.to_logfile") == "yes":
        content = run_tool("tail", f"--lines={LINES_MAX}", "--", path) or ""
        lines = [
            LogLine(_time_of(stamp) + float(fraction or 0), "corosync", text)
            for stamp, fraction, text in _FILE_LINE.findall(content)
        ]
    if not lines and conf.value("logging.to_syslog") != "no":
        period = (f"--since=@{int(since_s)}", f"--until=@{int(until_s) + 1}")
        lines = journal("--identifier=corosync", *period)
    return [line for line in lines if since_s <= line.time_s <= until_s]


@cache
def _time_of(stamp: str) -> float:
    """Convert a local time without a year, which lies in the past; 0 if it is invalid."""
    this_year = time.localtime().tm_year
    for year in (this_year, this_year - 1):
        with suppress(ValueError):
            time_s = time.mktime(time.strptime(f"{year} {stamp}", "%Y %b %d %H:%M:%S"))
            if time_s <= time.time() + 86_400:
                return time_s
    return 0
