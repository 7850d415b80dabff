"""A type checker finds typos in a user's test."""

import re
import subprocess
import sys

import pytest

from .test_api import REPOSITORY

PROGRAM = """\
from pmxcfs_lab import Hosts, Lab
def test(cluster: Lab, nodes: Hosts) -> None:
    cluster.fault("isolat", node=3)  # typo
    cluster.spawn(2, "agent").kil()  # typo
    nodes[1].rnu("true")  # typo
    nodes["pve1"].file("/a").exits  # typo
    cluster.fault("kill", node=3, service="corosync")
    cluster.fault("partition groups=1,2/3")
    cluster.kill(2, ["pmxcfs"])
    assert nodes[1].run("true").failed or nodes["pve1"].file("/a").exists
"""


@pytest.mark.tier("ci")
@pytest.mark.timeout(600)
def test_mypy_reports_each_typo_and_nothing_else(tmp_path):
    argv = [sys.executable, "-m", "mypy", f"--cache-dir={tmp_path}", "--no-site-packages"]
    argv += ["--config-file=", "--follow-imports=silent", "-c", PROGRAM]
    said = subprocess.run(argv, cwd=REPOSITORY / "lab", capture_output=True, text=True).stdout
    typos = {str(at) for at, line in enumerate(PROGRAM.splitlines(), 1) if "typo" in line}
    assert set(re.findall(r"<string>:(\d+): error", said)) == typos, said
