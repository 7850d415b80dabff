"""Runs the daemon with a clock that can jump forward, so that tests need not wait for timers."""

import sys

PROGRAM = """\
#!/usr/bin/env -S "{python}"
import os, time

def leaping(clock):
    return lambda: clock() + 4000 * os.path.getsize({leaps!r})

time.monotonic, time.perf_counter = leaping(time.monotonic), leaping(time.perf_counter)
from pmxcfs.__main__ import main
main()
"""


class ClockJumpDaemon:
    """A wrapper script in a directory, which is started instead of pmxcfs."""

    def __init__(self, directory, python=sys.executable):
        self.program = directory / "pmxcfs"
        self.leaps = directory / "leaps"
        self.leaps.touch()
        self.program.write_text(PROGRAM.format(python=python, leaps=str(self.leaps)))
        self.program.chmod(0o755)

    def leap(self):
        """Advance the clock by over an hour. The daemon notices that when it next wakes up."""
        with self.leaps.open("a") as leaps:
            leaps.write("+")
