"""Runs pytest in a subprocess with the time limit plugin, for the tests of that plugin."""

import os
import subprocess
import sys
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE

REPOSITORY = Path(__file__).parents[2]


def run_with_limit(directory, source, limit_s, *options):
    """Run the tests in ``source``, of which at least one must fail; return pytest's output."""
    (directory / "test_it.py").write_text(source)
    plugins = ("pytest_timeout", "xdist.plugin", "pytest_trio.plugin", "tests.support.time_limits")
    command = [sys.executable, "-m", "pytest", *(f"-p{name}" for name in plugins), *options]
    ended = subprocess.run(
        [*command, f"--timeout={limit_s * PATIENCE}", f"--basetemp={directory / 'tmp'}"],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(REPOSITORY), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=240 * PATIENCE,
        check=False,
    )
    assert ended.returncode == 1, ended.stdout + ended.stderr
    return ended.stdout
