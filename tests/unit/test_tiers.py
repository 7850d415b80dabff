"""Tiers select tests as ``tests/tiers.py`` says, and CI runs those of ``critical_fixes.txt``."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.tier("ci")

TESTS = Path(__file__).parents[1]
CONFTEST = "from tiers import *\npytest_addoption = add_options"
MARKED = """
import pytest
tier = pytest.mark.tier
pytestmark = tier("quick")

@pytest.mark.parametrize("binding", ["pyfuse3", "lowlevel"])
def test_module(binding): ...

@tier("release")
@pytest.mark.parametrize("size", [pytest.param("small", marks=tier("ci")), "large"])
def test_function(size): ...
"""


def collected(folder, *arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return {line for line in ended.stdout.splitlines() if "::" in line}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--tier=quick", {"module[pyfuse3]"}),
        ("--tier=quick --both-bindings", {"module[pyfuse3]", "module[lowlevel]"}),
        ("--tier=ci", {"folder", "module[lowlevel]", "function[small]"}),
        ("--tier=release", {"function[large]"}),
    ],
)
def test_the_most_specific_marker_or_else_the_folder_decides(tmp_path, options, expected):
    shutil.copy(TESTS / "tiers.py", tmp_path)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "fuse").mkdir()
    (tmp_path / "fuse/test_marked.py").write_text(MARKED)
    (tmp_path / "fuse/test_plain.py").write_text("def test_folder(): ...")
    found = collected(tmp_path, *options.split())
    assert {name.partition("::test_")[2] for name in found} == expected


def test_ci_runs_the_tests_of_each_fix_for_lost_data_or_fencing():
    wanted = set(re.findall(r"^tests/\S+", (TESTS / "critical_fixes.txt").read_text(), re.M))
    assert wanted
    files = sorted({name.partition("::")[0] for name in wanted})
    found = collected(TESTS.parent, "--tier=quick,ci", *files)
    assert wanted - {name.partition("[")[0] for name in found} == set()
