"""Copies a daemon's output to its log, with the time in front of each line."""

import os
import re
from contextlib import suppress
from datetime import datetime
from pathlib import Path

STAMP = re.compile(r"^\d{4}-\d\d-\d\dT[\d:.]{12}[+-]\d\d:\d\d ", re.MULTILINE)
PIPE_BYTES = 65536


def now() -> str:
    """Return the local time as in a log, such as 2026-05-04T13:02:59.120+02:00."""
    return datetime.now().astimezone().isoformat(timespec="milliseconds")


def split_stamp(line: str) -> tuple[float, str]:
    """Return the Unix time of a stamped line, and the rest of it."""
    stamp, _, text = line.partition(" ")
    return datetime.fromisoformat(stamp).timestamp(), text


def without_stamps(text: str) -> str:
    """Return a log as the daemon has written it."""
    return STAMP.sub("", text)


class StampedLog:
    """A pipe that leads to a log. The caller passes `inlet` to a process, and closes it."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self.outlet, self.inlet = os.pipe()
        os.set_blocking(self.outlet, False)
        self._is_in_line = False

    def copy(self) -> bool:
        """Copy what the pipe holds. Return False, and close the log, once no writer is left."""
        try:
            output = os.read(self.outlet, PIPE_BYTES)
        except BlockingIOError:
            return True
        if output:
            self.write(output)
            return True
        if self._is_in_line:
            with suppress(OSError):
                os.write(self._file, b"\n")
        os.close(self.outlet)
        os.close(self._file)
        return False

    def write(self, output: bytes) -> None:
        """Append lines, or parts of lines, to the log."""
        stamp = f"{now()} ".encode()
        lines = []
        for line in output.splitlines(keepends=True):
            lines.append(line if self._is_in_line else stamp + line)
            self._is_in_line = not line.endswith(b"\n")
        with suppress(OSError):  # a full disk must not end the node
            os.write(self._file, b"".join(lines))
