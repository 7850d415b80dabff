"""The tour of docs/lab.md is typed, and prints what it shows."""

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab import open_lab

from tests.support.machines import REPOSITORY
from tests.support.pages import blocks
from tests.support.recipes import is_printed

pytestmark = [pytest.mark.needs("root", "fuse", "corosync"), pytest.mark.tier("release")]

SECTIONS = ("Undo a deleted guest", "Merge a split brain", "Read the report of a run")


def steps():
    """Yield each command with the output that the page shows."""
    yield "pmxcfs-lab up", ""
    for heading in SECTIONS:
        for block in blocks("docs/lab.md", heading):
            for step in f"\n{block}".split("\n# ")[1:]:
                command, _, shown = step.partition("\n")
                yield command, shown


def test_the_tour_prints_what_the_page_shows(tmp_path):
    (tmp_path / "examples").symlink_to(REPOSITORY / "examples")
    with open_lab(f"tour-{secrets.token_hex(4)}") as lab:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"LAB": lab.name, "PATH": path, "LC_ALL": "C.UTF-8"}
        for command, shown in steps():
            ended = subprocess.run(
                ["sh", "-c", f"{command} 2>&1 </dev/null"],
                cwd=tmp_path,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
            )
            transcript = f"{command}\n{ended.stdout}"
            assert ended.returncode == (1 if "No such file" in shown else 0), transcript
            assert is_printed(ended.stdout, shown), transcript
    assert list(tmp_path.glob("build/runs/*/report.html"))
