"""The record of this host's last backup. It is read without touching a share, which can hang.

The file has the archive's path, and then a line of JSON, which earlier releases did not write. Its
modification time is the time of the last complete backup, or 0 if there was none.
"""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.options import BACKUP_STAMP_NAME


@dataclass(frozen=True, slots=True)
class LastBackup:
    """The archive that this host has made last.

    Attributes:
        number: counts this host's backups; 0 if it is unknown.
        is_on_boot_disk: whether the archive is on the root file system.
        last_good: if it lacks guests that were lost, the last archive that has them.
        skipped: the host's paths that it has failed to save.
    """

    archive: Path
    number: int = 0
    is_on_boot_disk: bool = False
    last_good: str = ""
    skipped: Sequence[str] = ()

    @classmethod
    def load(cls, state_dir: Path) -> "LastBackup | None":
        """Return the record; None if there is none that this user can read."""
        try:
            text = os.fsdecode((state_dir / BACKUP_STAMP_NAME).read_bytes())
        except OSError:
            return None
        path, _, details = text.partition("\n")
        if not path.startswith("/") or "\0" in path:
            return None
        with suppress(ValueError, LookupError, TypeError):
            values = json.loads(details)
            number, skipped = int(values["number"]), values.get("skipped", ())
            return cls(Path(path), number, values["boot_disk"], values["last_good"], skipped)
        return cls(Path(path))

    def save(self, state_dir: Path) -> None:
        """Replace the record."""
        details = {
            "number": self.number,
            "boot_disk": self.is_on_boot_disk,
            "last_good": self.last_good,
            "skipped": self.skipped,
        }
        text = f"{self.archive}\n{json.dumps(details)}\n"
        stamp = state_dir / BACKUP_STAMP_NAME
        complete_ns = stamp.stat().st_mtime_ns if stamp.exists() else 0
        write_atomically(stamp, os.fsencode(text))
        if self.skipped:
            os.utime(stamp, ns=(complete_ns, complete_ns))
