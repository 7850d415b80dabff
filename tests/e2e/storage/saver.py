"""Runs on a node: ``saver.py FOLDER LOG PAUSE_S SIZE_BYTES`` saves until LOG.stop exists.

LOG gets a line for each acknowledged save: the file's name, and the number that it contains. The
folder stays open, so all saves fail once the daemon has ended.
"""

import os
import sys
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

SAVES_MAX = 3000
LARGE_FILES_MAX = 200


def write(name, number, size_bytes, mode="wb"):
    with Path(name).open(mode) as file:
        file.write(str(number).encode().ljust(size_bytes))


def save(number, size_bytes):
    """Create a file, or replace one as Proxmox does. Return its name."""
    if number % 3 == 1:
        name = f"new{number}"
        write(name, number, size_bytes if number < 3 * LARGE_FILES_MAX else 0)
        return name
    temporary = Path(f"replaced.tmp.{os.getpid()}")
    write(temporary, number, size_bytes, "xb")
    return temporary.rename("replaced").name


def main(folder, log_name, pause_s, size_bytes):
    with Path(log_name).open("w", buffering=1) as log:
        try:
            os.chdir(folder)
        except OSError:  # a disk's fault has ended the daemon
            return
        for number in count():
            if number == SAVES_MAX or Path(f"{log_name}.stop").exists():
                break
            try:
                print(save(number, int(size_bytes)), number, file=log)
            except OSError:
                with suppress(OSError):
                    Path(f"replaced.tmp.{os.getpid()}").unlink()
                time.sleep(0.05)
            time.sleep(float(pause_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
