"""Copies of databases are private from their creation, and belong to the user who ran the lab."""

import os
import stat

import pytest
from pmxcfs_lab.cluster import recovering
from pmxcfs_lab.evidence import export, save_evidence
from pmxcfs_lab.provider import Completed
from pmxcfs_lab.runs.collecting import save_databases, save_logs
from pmxcfs_lab.runs.report import write_report
from pmxcfs_lab.runs.run_format import NODES, Run, RunWriter

from .fake_provider import PLAN

SECRET = b"the content of priv"
USER = 54321


@pytest.fixture(autouse=True)
def running(lab, tmp_path, monkeypatch):
    """Start nodes that have a database and a log."""
    lab.up(PLAN)
    log = tmp_path / "pmxcfs.log"
    log.write_text("started\n")
    log.chmod(0o644)

    def execute(node, *argv, **options):
        return Completed(0, b"config.db" if argv[0] == "ls" else SECRET, b"")

    monkeypatch.setattr(lab.provider, "exec", execute)
    monkeypatch.setattr(lab.provider, "logs", lambda node: {"pmxcfs": log})
    monkeypatch.setattr(recovering, "snapshot", lambda provider, node: SECRET)


@pytest.fixture
def umask():
    before = os.umask(0)
    yield os.umask
    os.umask(before)


def save_earlier_evidence(lab, folder):
    earlier = export(lab, lab.folder / "earlier", databases=True)
    save_evidence(lab, folder.parent, folder.name, earlier)


def record_run(lab, folder):
    with RunWriter(folder, Run(1, PLAN.names, "paper", "", 0.0)) as writer:
        save_logs(lab, "node1", folder / NODES / "node1")
        save_databases(lab, "node1", folder / NODES / "node1")
        writer.stalls([])
        writer.finish("ok", 1.0)
    write_report(folder)


WRITERS = {
    "export": export,
    "evidence": lambda lab, folder: save_evidence(lab, folder.parent, folder.name),
    "earlier evidence": save_earlier_evidence,
    "run": record_run,
}


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("writer", WRITERS)
def test_everything_is_private_from_its_creation(lab, tmp_path, umask, monkeypatch, writer):
    for name in ("chmod", "fchmod"):  # a later change of the mode comes too late
        monkeypatch.setattr(os, name, lambda *arguments, **options: None)
    folder = tmp_path / "build/results"
    WRITERS[writer](lab, folder)
    assert {(path.is_dir(), mode(path)) for path in [folder, *folder.rglob("*")]} == {
        (True, 0o700),
        (False, 0o600),
    }


def test_an_export_into_a_public_folder_is_private(lab, tmp_path, umask):
    folder = tmp_path / "public"
    folder.mkdir(0o755)
    export(lab, folder, databases=True)
    assert (folder / "node1/config.db").read_bytes() == SECRET
    assert (mode(folder), mode(folder / "node1"), mode(folder / "status")) == (0o755, 0o700, 0o600)


def test_a_snapshot_does_not_reach_the_readers_of_the_file_that_it_replaces(lab, tmp_path, umask):
    path = tmp_path / "copy.db"
    path.write_bytes(b"public")
    with path.open("rb") as reader:
        lab.snapshot(1, path)
        assert reader.read() == b"public"
    assert (path.read_bytes(), mode(path)) == (SECRET, 0o600)


@pytest.mark.needs("root")
@pytest.mark.parametrize("writer", WRITERS)
def test_under_sudo_everything_belongs_to_the_caller(lab, tmp_path, umask, monkeypatch, writer):
    umask(0o077)
    monkeypatch.setenv("SUDO_UID", str(USER))
    build = tmp_path / "build"
    WRITERS[writer](lab, build / "results")
    lab.snapshot(1, build / "copy.db")
    assert {path.stat().st_uid for path in [build, *build.rglob("*")]} == {USER}
