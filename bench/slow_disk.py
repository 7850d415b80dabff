"""Simulates a disk with a configurable sync latency, for any program that preloads it."""

import subprocess
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")


class SlowDisk:
    """A library for LD_PRELOAD that delays syncs. Writes stay fast.

    Args:
        folder: where the library is built. It has to stay while programs use it.
        sync_ms: how long each sync takes at first.

    Attributes:
        environment: the environment variables that a program needs.
    """

    def __init__(self, folder: Path, sync_ms: int = 0) -> None:
        library = folder / "slow_disk.so"
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-Wall", "-Werror", "-o", library, SOURCE, "-ldl"],
            check=True,
        )
        self._wanted = folder / "slow_disk.ms"
        self.environment = {"LD_PRELOAD": str(library), "SLOW_DISK": str(self._wanted)}
        self.take(sync_ms)

    def take(self, sync_ms: int) -> None:
        """Set the sync latency, also for syncs that are already waiting."""
        draft = self._wanted.with_suffix(".new")
        draft.write_text(str(sync_ms))
        draft.replace(self._wanted)
