"""The script and the tests that the manual gives to authors of tools work as printed."""

import subprocess
import sys

import pytest

from tests.support.pages import blocks

pytestmark = pytest.mark.lab_has("namespaces")

PAGE = "docs/writing-tools.md"
PREPARATION = """
import time, pytest

@pytest.fixture
def list_file(pmxcfs_cluster):
    pmxcfs_cluster.run(1, "sh", "-c", "cd /etc/pve; mkdir -p mytool priv/lock; touch mytool/list")
    pmxcfs_cluster.wait()

@pytest.mark.usefixtures("list_file")
"""


def run_tests(folder, script):
    (folder / "add-line").write_text(script)
    (folder / "add-line").chmod(0o755)
    tests = [
        *blocks(PAGE, "Test it"),
        PREPARATION,
        *blocks("docs/lab-tests.md", "Faults at a call"),
    ]
    (folder / "test_it.py").write_text("".join(tests))
    argv = [sys.executable, "-m", "pytest", "-q", "--pmxcfs-strict"]
    return subprocess.run(argv, cwd=folder, capture_output=True, text=True, check=False).stdout


def test_the_script_passes_and_without_its_lock_loses_an_update(tmp_path):
    [script] = blocks(PAGE, "Write to /etc/pve safely")[:1]
    assert "2 passed" in run_tests(tmp_path, script)
    without_lock = script.replace("until mkdir $lock", "until true").replace("rmdir $lock", ":")
    assert "FAILED test_it.py::test_no_update_is_lost" in run_tests(tmp_path, without_lock)
