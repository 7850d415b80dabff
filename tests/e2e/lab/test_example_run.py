"""One random run with the invariant of examples/address-agent finds bugs without a test."""

import subprocess
import sys

import pytest

from tests.e2e.lab.planted_agent import copy_example

pytestmark = [pytest.mark.tier("release"), pytest.mark.lab_has("namespaces")]

FOUND = (
    "lost-update",
    "ignored-loss-of-quorum",
    "cache-survives-a-rejoin",
    "chmod",
    "save-in-place",
)


@pytest.mark.parametrize("bug", [None, *FOUND])
def test_the_run_passes_only_the_correct_agent(tmp_path, monkeypatch, bug):
    monkeypatch.delenv("PMXCFS_LAB_STRICT")
    copy_example(tmp_path, bug)
    argv = [sys.executable, "-Pm", "pmxcfs_lab", "run", "-f", "lab.yml", "--seed", "1"]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    assert done.returncode == (3 if bug else 0)
