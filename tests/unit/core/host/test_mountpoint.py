"""Unmounting, and the files below the mount point, which a start moves away."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from pmxcfs.core.host.mountpoint import detach, move_hidden_files


@pytest.fixture(params=["same file system", "another file system"])
def below(request, tmp_path):
    is_same = request.param == "same file system"
    with tempfile.TemporaryDirectory(dir=tmp_path if is_same else "/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def state(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state"


def test_files_of_all_types_are_moved(below, state):
    (below / "directory").mkdir()
    (below / "directory/link").symlink_to("nowhere")
    os.mkfifo(below / "fifo")
    (below / "new.cfg").write_text("stray")
    move_hidden_files(below, Path("/etc/pve"), state)
    [kept] = state.iterdir()
    assert not list(below.iterdir())
    assert (kept / "directory/link").readlink() == Path("nowhere")
    assert (kept / "fifo").is_fifo()
    assert (kept / "new.cfg").read_text() == "stray"


def test_later_writes_to_an_open_file_are_not_lost(below, state):
    (below / "directory").mkdir()
    with (below / "directory/open").open("wb", buffering=0) as file:
        file.write(b"before ")
        move_hidden_files(below, Path("/etc/pve"), state)
        assert [path.read_text() for path in state.glob("*/directory/open")] == ["before "]
        file.write(b"after")
    move_hidden_files(below, Path("/etc/pve"), state)
    assert "before after" in [path.read_text() for path in state.glob("*/directory/open")]
    assert not list(below.iterdir())


@pytest.mark.needs("root")
def test_an_open_file_of_another_user_is_not_lost_without_the_right_to_leases(below, state):
    program = (
        "import pathlib, sys; from pmxcfs.core.host.mountpoint import detach, move_hidden_files; "
        "move_hidden_files(*map(pathlib.Path, sys.argv[1:]))"
    )
    python = ["setpriv", "--bounding-set=-lease", "--inh-caps=-lease", sys.executable]
    with (below / "open").open("wb", buffering=0) as file:
        os.fchown(file.fileno(), 33, 33)
        subprocess.run([*python, "-c", program, below, "/etc/pve", state], check=True)
        file.write(b"after")
    move_hidden_files(below, Path("/etc/pve"), state)
    assert "after" in [path.read_text() for path in state.glob("*/open")]


def test_unmounting_succeeds_if_another_program_was_quicker(tmp_path):
    assert detach(tmp_path) is None
