"""Calls ``pmxcfs-lab`` as a user does who starts a run."""

import subprocess
import sys

from tests.e2e.nodes import REPOSITORY
from tests.support.repetition import require_conclusive

TAKES_S_MAX = 300


def lab_command(*words):
    program = [sys.executable, "-m", "pmxcfs_lab", *words]
    completed = subprocess.run(
        program, capture_output=True, text=True, timeout=TAKES_S_MAX, check=False, cwd=REPOSITORY
    )
    require_conclusive(completed)
    return completed
