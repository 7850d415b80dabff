"""The daemon with a clock that can leap, so that no test waits for what is done later."""

import sys

PROGRAM = """\
#!{python}
import os, time

def leaping(clock):
    return lambda: clock() + 4000 * os.path.getsize({leaps!r})

time.monotonic, time.perf_counter = leaping(time.monotonic), leaping(time.perf_counter)
from pmxcfs.__main__ import main
main()
"""


class LeapingDaemon:
    """An executable in a directory, to be started instead of pmxcfs."""

    def __init__(self, directory, python=sys.executable):
        self.program = directory / "pmxcfs"
        self.leaps = directory / "leaps"
        self.leaps.touch()
        self.program.write_text(PROGRAM.format(python=python, leaps=str(self.leaps)))
        self.program.chmod(0o755)

    def leap(self):
        """Let an hour pass at once. The daemon notices when it has something to do."""
        with self.leaps.open("a") as leaps:
            leaps.write("+")
