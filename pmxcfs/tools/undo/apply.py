"""Applies the steps of an undo through the mount, and reads the current state of files."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from pmxcfs.errors import CommandError
from pmxcfs.history.author_lookup import UNDO_NAME
from pmxcfs.process.files import mount_on, save_in_mount
from pmxcfs.tools.output import notes, printable
from pmxcfs.tools.undo.plan import UndoStep
from pmxcfs.tools.undo.timeline import ABSENT, DIRECTORY, State


class Mount:
    """Reads and changes files through the mounted file system.

    The constructor raises CommandError if nothing is mounted on the mount point.
    """

    def __init__(self, mountpoint: Path) -> None:
        if mount_on(mountpoint) is None:
            raise CommandError(
                f"nothing is mounted on {mountpoint}, so no files can be restored; to check "
                "whether pmxcfs is running, run pmxcfs-ctl status"
            )
        self._mountpoint = mountpoint

    def read_state(self, path: bytes) -> tuple[State, bytes]:
        """Read a path through the mount, and return (state, content).

        A file gives ``(SHA-256 digest, content)``, a directory ``(DIRECTORY, b"")``, and a missing
        path ``(ABSENT, b"")``.
        """
        try:
            text = (self._mountpoint / os.fsdecode(path)).read_bytes()
        except IsADirectoryError:
            return DIRECTORY, b""
        except (FileNotFoundError, NotADirectoryError):
            return ABSENT, b""
        except OSError as error:
            raise CommandError(f"cannot read {printable(path)}: {error.strerror}") from error
        return sha256(text).digest(), text

    def apply(self, steps: Sequence[UndoStep]) -> int:
        """Apply all steps, removals last; return the number of steps that failed."""
        with suppress(OSError):
            Path("/proc/self/comm").write_text(UNDO_NAME)
        removals = [step for step in steps if _removes(step)]
        others = [step for step in steps if not _removes(step)]
        failures = 0
        for count, step in enumerate((*others, *reversed(removals)), 1):
            try:
                if failures and step.goal.state is ABSENT and step.present is not DIRECTORY:
                    raise CommandError(  # noqa: TRY301
                        "the removal was skipped because an earlier step of the undo failed"
                    )
                self._apply_step(step)
            except (OSError, CommandError) as error:
                reason = error.strerror if isinstance(error, OSError) else str(error)
                if isinstance(error, PermissionError):
                    reason = (
                        f"{reason}; to check whether this node is read-only and why, run "
                        "pmxcfs-ctl explain"
                    )
                notes.print(f"left {printable(step.goal.path)} as it is: {reason}")
                failures += 1
            if not count % 1000 and sys.stderr.isatty():
                notes.print(f"{count} of {len(steps)} done")
        return failures

    def _apply_step(self, step: UndoStep) -> None:
        """Apply one undo step; raise CommandError if its path was modified after planning."""
        path, wanted = step.goal.path, step.goal.state
        place, present = self._mountpoint / os.fsdecode(path), self.read_state(path)[0]
        if present == wanted:
            return
        if present != step.present:
            raise CommandError("the file was changed after the undo was planned")
        if wanted is ABSENT or step.changes_type:
            (place.rmdir if present is DIRECTORY else place.unlink)()
        if wanted is DIRECTORY:
            place.mkdir(parents=True)
        elif wanted is not ABSENT:
            if not place.parent.is_dir():
                place.parent.mkdir(parents=True)
            if step.source:
                (self._mountpoint / os.fsdecode(step.source)).rename(place)
                return
            save_in_mount(place, step.content, f"{place.name[:50]}.undo.{os.getpid()}")


def _removes(step: UndoStep) -> bool:
    return step.goal.state is ABSENT or step.present is DIRECTORY
