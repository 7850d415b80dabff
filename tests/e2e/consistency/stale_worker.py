"""A process on a node that writes or reads files, and finally reports each result with its time.

Usage: ``stale_worker.py write|read NAME DIRECTORY``. It starts after one line of input, stops at
end of input, and prints JSON. A writer reports each write as (file, content, start, end). A reader
reports each series of reads that saw the same content as (file, content, end of the first, start of
the last), and the number of reads. The content is one repeated line, so that a torn read shows both
versions. Times are from the machine's monotonic clock, which all nodes share.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable

LINE_BYTES = 16
LINES = {"small": 40, "pages": 700}
"""The number of lines of the files that are written in place, by the prefix of their names."""

READS_IN_A_ROW = (50, 500)
"""The number of consecutive reads with each method, before the next method or file."""

READS_PER_CHMOD = 37
"""The reads between two no-op chmods, whose replies update the kernel's cached attributes."""

Look = Callable[[], bytes]


def text_of(writer, turn, kind):
    """Return the content for one write: the same line, repeated."""
    line = f"{writer}.{turn}".encode().ljust(LINE_BYTES - 1, b"-") + b"\n"
    return line * LINES.get(kind, 20 + turn % 30)


def write_in_place(path, text):
    """Overwrite a file with content of the same length."""
    descriptor = os.open(path, os.O_WRONLY)
    assert os.pwrite(descriptor, text, 0) == len(text)
    os.close(descriptor)


def replace(path, text):
    """Replace a file by renaming a new one over it."""
    with open(f"{path}.{sys.argv[2]}", "xb", buffering=0) as file:  # noqa: PTH123  (is fast)
        file.write(text)
    os.rename(file.name, path)  # noqa: PTH104


def write(name, directory, files, is_over):
    """Write to all files in turn."""
    writes = []
    chance = random.Random(name)
    turn = 0
    while not is_over():
        turn += 1
        file = chance.choice(files)
        kind = file.partition(".")[0]
        text = text_of(name, turn, kind)
        start = time.monotonic()
        (write_in_place if kind in LINES else replace)(f"{directory}/{file}", text)
        writes.append((file, text[: LINE_BYTES - 1].decode(), start, time.monotonic()))
        time.sleep(chance.random() * 0.02)
    return {"writes": writes}


def looks_at(path):
    """Yield the methods of reading a file: by reopening, and by an open descriptor."""

    def anew():
        opened = os.open(path, os.O_RDONLY)
        try:
            return os.read(opened, 100_000)
        finally:
            os.close(opened)

    yield anew
    if path.rpartition("/")[2].partition(".")[0] not in LINES:
        return
    held = os.open(path, os.O_RDONLY)
    yield lambda: os.pread(held, 100_000, 0)
    os.close(held)


def read(name, directory, files, is_over):
    """Read all files in turn, and record a series for each method while the content is the same."""
    runs = []
    latest = {}
    count = 0
    while not is_over():
        for file in files:
            for way, look in enumerate(looks_at(f"{directory}/{file}")):
                for _ in range(READS_IN_A_ROW[way]):
                    start = time.monotonic()
                    content = look()
                    end = time.monotonic()
                    count += 1
                    if count % READS_PER_CHMOD == 0:
                        os.chmod(f"{directory}/{file}", 0o640)  # noqa: PTH101
                    run = latest.get((file, way))
                    line = content[:LINE_BYTES]
                    if content != line * (len(content) // LINE_BYTES) or not content:
                        mixed = sorted({part.decode() for part in content.split(b"\n") if part})
                        runs += ([file, part, end, start] for part in mixed or [""])
                        latest.pop((file, way), None)
                    elif run is not None and run[1] == line[:-1].decode():
                        run[3] = start
                    else:
                        run = [file, line[:-1].decode(), end, start]
                        latest[file, way] = run
                        runs.append(run)
    return {"runs": runs, "reads": count}


def main():
    """Wait for the start signal, write or read, and print the report."""
    role, name, directory = sys.argv[1:]
    print("ready", flush=True)
    files = sys.stdin.readline().split()
    os.set_blocking(0, False)

    def is_over():
        try:
            return os.read(0, 1) == b""
        except BlockingIOError:
            return False

    print(json.dumps({"write": write, "read": read}[role](name, directory, files, is_over)))


if __name__ == "__main__":
    main()
