"""Random operations on a real mount: ``python -m tests.support.soak DIRECTORY --seed 7``.

It works in a new directory below the given one, which it removes in the end; ``--keep`` leaves the
files there. The same seed gives the same run. At the first answer that differs from the model's,
it prints the last operations and the first byte that differs, writes the whole transcript into a
file, and exits with 1; ``--replay FILE`` performs such a transcript again.
"""

import argparse
import errno
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.support.soak_choice import Choice
from tests.support.soak_model import Model, Mount, Operation, perform

SHOWN_OPERATIONS = 25
OPERATIONS_PER_DIRECTORY = 5000
"""The operations after which all files are compared and removed, to limit a transcript's length."""


class SoakError(AssertionError):
    """The mount's result differs from the model's. ``lines`` reproduce the failure."""

    def __init__(self, what, lines):
        last = "\n".join(lines[-SHOWN_OPERATIONS:])
        super().__init__(f"{what}\nthe last of {len(lines)} operations:\n{last}")
        self.lines = lines


class Soak:
    """A directory in the mount, its model, and the operations performed on both."""

    def __init__(self, directory):
        self.model = Model()
        self.lines = []
        self._mount = Mount(directory)

    def perform(self, operation):
        """Do an operation on both and compare.

        Raises:
            SoakError: the answers differ.
        """
        self.lines.append(str(operation))
        seen, refusal = _answer(self._mount, operation)
        self.model.seen = seen
        expected, expected_refusal = _answer(self.model, operation)
        if refusal != expected_refusal or seen != expected:
            wanted = _shown(expected, expected_refusal)
            difference = (
                _difference(seen, expected) or f"{_shown(seen, refusal)}, {wanted} is right"
            )
            raise SoakError(f"{operation}: {difference}", self.lines)

    def compare_all(self):
        """Compare all files, by name and by descriptor."""
        for operation in self._everything():
            self.perform(operation)

    def close(self):
        """Close the descriptors."""
        self._mount.close_all()

    def _everything(self):
        yield Operation("names", ())
        for name in sorted(self.model.files):
            yield Operation("size", (name,))
            yield Operation("content", (name,))
        for slot, file in sorted(self.model.slots.items()):
            yield Operation("fsize", (slot,))
            if file.is_readable:
                yield Operation("pread", (slot, 0, len(file.data) + 1))


def run(directory, seed, count):
    """Perform random operations in an empty directory, and compare all files at the end.

    Raises:
        SoakError: something differs.
    """
    soak, choice = Soak(directory), Choice(random.Random(seed))
    try:
        for _ in range(count):
            soak.perform(choice.next(soak.model))
        soak.compare_all()
    finally:
        soak.close()


def replay(directory, lines):
    """Perform a transcript in an empty directory.

    Raises:
        SoakError: something differs.
    """
    soak = Soak(directory)
    try:
        for line in lines:
            soak.perform(Operation.parse(line))
    finally:
        soak.close()


def _answer(on, operation):
    try:
        return perform(on, operation), None
    except OSError as refusal:
        return None, refusal.errno


def _shown(answer, refusal):
    if refusal is not None:
        return errno.errorcode[refusal]
    return f"{len(answer)} bytes" if isinstance(answer, bytes) else str(answer)


def _difference(seen, expected):
    """Name the first byte that differs, if both are bytes."""
    if not isinstance(seen, bytes) or not isinstance(expected, bytes):
        return ""
    lengths = f"{len(seen)} bytes, {len(expected)} are right"
    for place, (left, right) in enumerate(zip(seen, expected, strict=False)):
        if left != right:
            return f"{lengths}: byte {place} is {left:#04x}, {right:#04x} is right"
    return f"{lengths}: equal as far as both go"


def _remove(directory):
    for path in directory.iterdir():
        path.unlink()
    directory.rmdir()


def soak(where, seed, count, *, keep=False):
    """Perform operations, in a new directory after every few thousand, and print the progress."""
    done = part = 0
    while done < count:
        directory = where / f"soak-{seed}-{part}"
        directory.mkdir()
        now = min(OPERATIONS_PER_DIRECTORY, count - done)
        run(directory, f"{seed}/{part}", now)
        done, part = done + now, part + 1
        if done < count:
            print(f"seed {seed}: {done} of {count} operations, no difference", flush=True)
        if not keep:
            _remove(directory)


def main(arguments):
    """Run a soak test or replay a transcript; return the exit status."""
    parser = argparse.ArgumentParser(prog="tests.support.soak", description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--ops", type=int, default=100_000)
    parser.add_argument("--keep", action="store_true")
    parser.add_argument("--replay", type=Path, metavar="FILE")
    options = parser.parse_args(list(arguments))
    start_s = time.monotonic()
    try:
        if options.replay is None:
            soak(options.directory, options.seed, options.ops, keep=options.keep)
        else:
            directory = options.directory / f"replay-{options.seed}"
            directory.mkdir()
            replay(directory, options.replay.read_text().splitlines())
    except SoakError as error:
        with tempfile.NamedTemporaryFile(
            "w", prefix="soak-", suffix=".transcript", delete=False
        ) as transcript:
            transcript.write("\n".join(error.lines) + "\n")
        print(f"{error}\nthe transcript is {transcript.name}")
        return 1
    if options.replay is None:
        speed = options.ops / (time.monotonic() - start_s)
        print(f"seed {options.seed}: {options.ops} operations, no difference, {speed:.0f}/s")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
