"""Generates variants of corosync.conf that contain a typical editing mistake."""

import random
import re
from pathlib import Path

GOOD = (Path(__file__).parents[1] / "golden" / "vectors" / "corosync.conf").read_text()


def slips(text, seed):
    """Yield an endless seeded series of configurations, each with a description of its mistake."""
    rng = random.Random(seed)
    lines = text.splitlines()
    while True:
        kind = rng.choice((_drop, _double, _swap, _misspell, _mix_up))
        place = rng.randrange(len(lines))
        changed = kind(lines, place, rng)
        if changed != lines:
            description = f"{kind.__name__[1:]} line {place + 1}: {lines[place].strip()}"
            yield description, "\n".join(changed) + "\n"


def _drop(lines, place, rng):
    return [*lines[:place], *lines[place + 1 :]]


def _double(lines, place, rng):
    return [*lines[: place + 1], *lines[place:]]


def _swap(lines, place, rng):
    """Exchange a line with another one."""
    changed, other = [*lines], rng.randrange(len(lines))
    changed[place], changed[other] = lines[other], lines[place]
    return changed


def _misspell(lines, place, rng):
    line = lines[place]
    at = rng.randrange(len(line) - len(line.lstrip()), len(line))
    letter = rng.choice(("", line[at] * 2, line[at].swapcase(), rng.choice("aez19.:-_ ")))
    return [*lines[:place], line[:at] + letter + line[at + 1 :], *lines[place + 1 :]]


def _mix_up(lines, place, rng):
    """Give a key the value of another line, of the same key if there is one."""
    key, colon, _ = lines[place].partition(":")
    same = [line for line in lines if line.partition(":")[0] == key]
    others = same if len(same) > 1 else [line for line in lines if ":" in line]
    value = re.sub(r"^[^:]*:", "", rng.choice(others))
    return [*lines[:place], key + colon + value, *lines[place + 1 :]] if colon else lines
