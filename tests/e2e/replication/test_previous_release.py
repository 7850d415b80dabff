"""A node of the previous release shares a cluster with ours, and can start on our crashed state."""

import json
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import EMPTY_RUN_DIRECTORY, DiskFull, set_failures
from pmxcfs_lab.faults.stalls import DiskStall, SlowSyncs
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability, Service

from pmxcfs.tools.timeline.recorded import PAUSE_MS
from tests.e2e.nodes import PYTHON
from tests.support.polling import until
from tests.support.releases import PREVIOUS, program_of

pytestmark = [pytest.mark.tier("release"), pytest.mark.lab_has(Capability.NAMESPACES)]

NEW, OTHER_NEW, OLD = "node1", "node2", "node3"
DAEMON = [Service.PMXCFS]
DIRECTIONS = pytest.mark.parametrize(("writer", "reader"), [(NEW, OLD), (OLD, NEW)])

SAVE = """
import os, sys
for text in sys.argv[2:]:
    with open(f"{sys.argv[1]}.tmp.{os.getpid()}", "x") as file:
        file.write(text)
    os.rename(file.name, sys.argv[1])
"""


@pytest.fixture(scope="module")
def lab(make_lab):
    binaries = {OLD: program_of(PREVIOUS, "pmxcfs")}
    return make_lab(3, binaries=binaries, options=Options(disk=True))


def save(lab, node, path, *texts):
    lab.run(node, PYTHON, "-c", SAVE, path, *texts)


def ctl(lab, node, *arguments):
    program = program_of(PREVIOUS, "pmxcfs-ctl") if node == OLD else "pmxcfs-ctl"
    return lab.run(node, program, *arguments)


@DIRECTIONS
def test_each_save_is_recorded_with_its_author_and_can_be_undone(lab, writer, reader):
    path = f"/etc/pve/recorded-{writer}"
    save(lab, writer, path, "a", "bb", "ccc")

    def has_all_revisions():
        changes = [*map(json.loads, ctl(lab, reader, "history", "--json", path).splitlines())]
        # If the three messages of a save are far apart, the history shows a removal in between.
        assert [change["size"] for change in changes if change["size"]] == [1, 2, 3]
        assert all(change["node"] == writer and change["program"] for change in changes)

    eventually(has_all_revisions, within_s=30)
    time.sleep(PAUSE_MS / 1000 + 0.5)  # without this pause, undo takes all saves for one action
    save(lab, writer, path, "wrong")
    lab.trees_are_equal()
    ctl(lab, reader, "undo", "--yes", path)
    lab.trees_are_equal()
    assert lab.run(writer, "cat", path) == b"ccc"


@DIRECTIONS
def test_an_open_file_is_not_changed_by_a_save(lab, writer, reader):
    path = f"/etc/pve/opened-{writer}"
    save(lab, writer, path, "old old")
    lab.trees_are_equal()
    with (lab.root_of(reader) / path.lstrip("/")).open("rb", buffering=0) as file:
        beginning = file.read(4)
        save(lab, writer, path, "new new")
        lab.trees_are_equal()
        assert beginning + file.read() == b"old old"


@DIRECTIONS
def test_the_other_release_confirms_an_fsync(lab, writer, reader):
    """The third node is stalled, so a majority needs the reader's disk."""
    path = f"/etc/pve/synced-{writer}"
    set_failures(lab, OTHER_NEW, stalled=True)
    try:
        save(lab, writer, path, "synced")
        lab.run(writer, "sync", path)
        assert b"\npmxcfs_fsync_late_disks_total 0" in ctl(lab, writer, "metrics")
        query = f"SELECT data FROM tree WHERE name = 'synced-{writer}'"
        assert lab.run(reader, "sqlite3", "/var/lib/pve-cluster/config.db", query) == b"synced\n"
    finally:
        set_failures(lab, OTHER_NEW, stalled=False)


@pytest.mark.parametrize("kind", [DiskFull, DiskStall, SlowSyncs])
@pytest.mark.parametrize(("sick", "healthy"), [(OLD, (NEW,)), (NEW, (OLD, OTHER_NEW))])
def test_saves_go_on_while_a_disk_is_sick(lab, kind, sick, healthy):
    path = "/etc/pve/beside-a-sick-disk"
    Active(lab).inject(kind(sick))
    try:
        for node in healthy:
            save(lab, node, path, *[f"{kind.name} {node} {number}" for number in range(20)])
        lab.trees_are_equal()
    finally:
        Active(lab).heal_all()


@pytest.mark.parametrize("sick", [NEW, OLD])
def test_no_member_confirms_the_saves_of_a_node_with_a_full_disk(lab, sick):
    Active(lab).inject(DiskFull(sick))
    try:
        refused = lab.exec(sick, PYTHON, "-c", SAVE, "/etc/pve/refused", 50_000 * "x")
        assert b"Input/output error" in refused.stdout + refused.stderr
    finally:
        Active(lab).heal_all()


def test_the_previous_release_replays_the_spool_of_a_crashed_daemon(make_lab):
    lab = make_lab(2, options=Options(disk=True))
    save(lab, NEW, "/etc/pve/spooled", "old")
    set_failures(lab, NEW, stalled=True)
    save(lab, OTHER_NEW, "/etc/pve/spooled", *map(str, range(20)))
    lab.signal(lab.plan.names, DAEMON, "SIGKILL")
    set_failures(lab, NEW, failing=("write",), stalled=False)
    lab.kill(lab.plan.names, DAEMON)
    set_failures(lab, NEW, failing=())
    lab.start(NEW, DAEMON, program=program_of(PREVIOUS, "pmxcfs"))
    until(lambda: lab.exec(NEW, "test", "-e", "/etc/pve/spooled").exit_status == 0)
    assert lab.run(NEW, "cat", "/etc/pve/spooled") == b"19"
    history = lab.run(NEW, program_of(PREVIOUS, "pmxcfs-ctl"), "history", "/etc/pve/spooled")
    assert b"spooled" in history
    lab.start(OTHER_NEW, DAEMON)
    lab.wait()
    lab.trees_are_equal()


@pytest.mark.parametrize("ending", ["crash", "stop and reboot"])
def test_saves_that_only_the_previous_release_has_spooled_are_recovered(make_lab, ending):
    """Its peer has confirmed them. The node then starts alone, so it cannot copy them."""
    previous = program_of(PREVIOUS, "pmxcfs")
    lab = make_lab(2, binaries={NEW: previous, OTHER_NEW: previous})
    save(lab, NEW, "/etc/pve/confirmed", "old")
    locker = "sqlite3", "/var/lib/pve-cluster/config.db"
    with subprocess.Popen(lab.attach_argv(NEW, locker), stdin=PIPE, stdout=PIPE) as sqlite:
        sqlite.stdin.write(b".timeout 9000\nBEGIN IMMEDIATE; SELECT 1;\n")
        sqlite.stdin.flush()
        assert sqlite.stdout.readline() == b"1\n"
        save(lab, NEW, "/etc/pve/confirmed", "new")
        lab.kill(OTHER_NEW, DAEMON)
        if ending != "crash":
            lab.signal(NEW, DAEMON, "SIGTERM")
            until(lambda: b"config.db-redo" in lab.run(NEW, "ls", "/var/lib/pve-cluster"))
        lab.kill(NEW, DAEMON)
    if ending != "crash":
        lab.run(NEW, "sh", "-c", EMPTY_RUN_DIRECTORY)
    lab.start(NEW, DAEMON, program=str(Path(sys.executable).with_name("pmxcfs")))
    until(lambda: lab.exec(NEW, "test", "-e", "/etc/pve/confirmed").exit_status == 0)
    assert lab.run(NEW, "cat", "/etc/pve/confirmed") == b"new"
