"""The daemon's child processes."""

import os
import subprocess
import sys

PARENT = """
from pmxcfs.core.host.children import start_module

raise SystemExit(start_module("platform", []).wait())
"""


def test_a_child_ignores_the_python_variables_that_the_daemon_ignores():
    environment = {**os.environ, "PYTHONHOME": "/nonexistent"}
    assert subprocess.call([sys.executable, "-I", "-c", PARENT], env=environment) == 0
