"""The damage that this host's last backup has found in /etc/pve, for ``status`` and the metrics.

Source: docs/formats.md, "The record of damage".
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TypedDict

from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.options import DAMAGE_RECORD_NAME


class RecordedDamage(TypedDict):
    """Something in /etc/pve that does not work.

    Attributes:
        unit: a VMID, a path, or ``FILE:ENTRY``.
        reason: the kind of damage, as ``explain`` reports it.
        sentence: what is wrong.
        since_s: the time of the first backup that has found it.
        last_good: the name of the archive that repairs it; empty if none is known.
    """

    unit: str
    reason: str
    sentence: str
    since_s: int
    last_good: str


def load_damage(state_dir: Path) -> list[RecordedDamage]:
    """Return the record; nothing if there is none that this user can read."""
    try:
        return [
            RecordedDamage(
                unit=str(each["unit"]),
                reason=str(each["reason"]),
                sentence=str(each["sentence"]),
                since_s=int(each["since_s"]),
                last_good=str(each["last_good"]),
            )
            for each in json.loads((state_dir / DAMAGE_RECORD_NAME).read_bytes())
        ]
    except (OSError, ValueError, LookupError, TypeError, OverflowError):
        return []


def save_damage(state_dir: Path, damage: Sequence[RecordedDamage]) -> None:
    """Replace the record. Without damage, there is no file."""
    if damage:
        write_atomically(state_dir / DAMAGE_RECORD_NAME, json.dumps(damage).encode() + b"\n")
    else:
        (state_dir / DAMAGE_RECORD_NAME).unlink(missing_ok=True)
