"""Every program reports its version and revision."""

import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import pmxcfs

PROGRAMS = {
    "pmxcfs": "pmxcfs",
    "pmxcfs-db": "pmxcfs.tools.db",
    "pmxcfs-ctl": "pmxcfs.tools.ctl",
    "pmxcfs-lab": "pmxcfs_lab",
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_each_program_prints_version_and_revision(program):
    ended = subprocess.run(
        [sys.executable, "-m", PROGRAMS[program], "--version"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert ended.stdout == f"{program} {pmxcfs.__version__} (revision {pmxcfs.revision()})\n"


def test_revision_of_a_checkout_is_the_git_commit():
    root = Path(__file__).parents[2]
    if not (root / ".git").exists():
        pytest.skip("this is no checkout")
    head = subprocess.run(
        ["git", "-C", root, "rev-parse", "HEAD"], capture_output=True, text=True, check=True
    )
    assert head.stdout.startswith(pmxcfs.revision().removesuffix("-dirty"))


def test_revision_of_a_build_is_the_recorded_one(monkeypatch):
    monkeypatch.setitem(sys.modules, "pmxcfs._revision", SimpleNamespace(REVISION="abc1234"))
    assert pmxcfs.revision() == "abc1234"


def test_revision_is_unknown_without_git_or_build_record(tmp_path):
    copy = tmp_path / "pmxcfs/__init__.py"
    copy.parent.mkdir()
    copy.write_bytes(Path(pmxcfs.__file__).read_bytes())
    assert runpy.run_path(str(copy))["revision"]() == "unknown"
