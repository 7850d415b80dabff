"""The programs that ``test_turns.py`` runs on each node.

    turn_taker.py take FOLDER SEED RECORD TURNS    take turns until the record has so many
    turn_taker.py disturb FOLDER SEED              read without the lock until the input ends

The record is a file of the host, which the holder of the lock reads and writes. Both programs
print a message and exit with status 1 at the first error.
"""

import json
import os
import select
import sys
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from random import Random

from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.runs import cache_consistency

HELD_MAX = 8
REST_S = 0.05 * (PATIENCE - 1)
"""A pause on slow machines, so that the other processes leave CPU time to the lock holder."""


def take(folder, chance, record_file, turn_count):
    lock = Path("/etc/pve/priv/lock", folder.name)
    while True:
        try:
            lock.mkdir()
        except FileExistsError:
            time.sleep(chance.choice((0, 0.001)) + REST_S)
            continue
        try:
            record = json.loads(record_file.read_text())
            if record["turns"] >= turn_count:
                return
            if record["holder"] != os.uname().nodename:
                # An error must stop the other process too.
                record_file.write_text(json.dumps({"turns": turn_count}))
                _take_turn(folder, chance, record)
                record_file.write_text(json.dumps(record))
        finally:
            lock.rmdir()
        time.sleep(0.002 + 2 * REST_S)  # gives the other node a chance


def _take_turn(folder, chance, record):
    """Check and change the files. Sometimes skip the check, which refreshes the kernel cache."""
    model, node = record["model"], os.uname().nodename
    try:
        if chance.random() < 0.7:
            _compare(cache_consistency.read_folder(folder, chance), model)
        for _ in range(chance.randint(1, 3)):
            description = cache_consistency.change(folder, model, chance)
            record["last"] = [*record["last"][-9:], f"{node} {description}"]
    except (OSError, AssertionError) as error:
        sys.exit("\n".join([*record["last"], f"{node}, turn {record['turns']}: {error}"]))
    record["turns"] += 1
    record["holder"] = node


def _compare(found, model):
    def shown(texts, name):
        text = texts.get(name, "absent")
        return "a directory" if text is None else f"{text[:50]}...{text[-9:]} ({len(text)})"

    wrong = [
        f"{name} is {shown(found, name)}, not {shown(model, name)}"
        for name in sorted({*found, *model})
        if found.get(name, 0) != model.get(name, 0)
    ]
    assert not wrong, "; ".join(wrong)


def disturb(folder, chance):
    """Fill the kernel's caches and hold files open. A name may be missing, but nothing may fail."""
    os.nice(chance.choice((0, 19)))
    held = deque()
    while not select.select([sys.stdin], [], [], chance.choice((0, 0.001)) + 2 * REST_S)[0]:
        with suppress(FileNotFoundError):
            held.append(os.open(folder / chance.choice(cache_consistency.FILES), os.O_RDONLY))
        with suppress(FileNotFoundError):
            for path in (folder / chance.choice(("", *cache_consistency.DIRECTORIES))).iterdir():
                path.stat()
        if held:
            os.pread(chance.choice(held), 100_000, 0)
            os.fstat(chance.choice(held))
        if len(held) > HELD_MAX:
            os.close(held.popleft())


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["take", folder, seed, record_file, turn_count]:
            take(Path(folder), Random(seed), Path(record_file), int(turn_count))
        case ["disturb", folder, seed]:
            disturb(Path(folder), Random(seed))
