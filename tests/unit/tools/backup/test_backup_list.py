"""A host's backups over time: their list, their order, and the last good one."""

import io
import json
import tarfile
import time
from pathlib import Path
from random import Random

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import host_name
from pmxcfs.core.tree.operations import Delete
from pmxcfs.core.tree.paths import is_within
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools import ctl
from pmxcfs.tools.backup import backup_lookup, host_files
from pmxcfs.tools.backup.backup_lookup import latest, newest_with, present_losses
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.offline import catalog
from pmxcfs.tools.offline.snapshots import build
from pmxcfs.tools.system import units
from tests.support.command_line import CommandLine
from tests.support.scenes.merge import move, remove, write
from tests.support.scenes.tree import do

DAY_S = 86_400
HERE = f"nodes/{host_name()}/lxc"
THERE = "nodes/other/lxc"


def conf(*names):
    nodes = "".join(f"node {{\nname: {name}\n}}\n" for name in names)
    return f"nodelist {{\n{nodes}}}\n"


def rm_r(top):
    def edit(memdb):
        paths = sorted(memdb.tree.path_of(entry.inode) for entry in memdb.tree.entries())
        for path in reversed(paths):
            if path and is_within(path, top.encode()):
                do(memdb, Delete(path))

    return edit


class Host:
    """A node of a cluster, with the guests 100 and 101. The other node has 200."""

    def __init__(self, root, command_line):
        self.root = root
        self.now_s = 1_700_000_000
        self.clock_error_s = 0
        self._command_line = command_line
        self._memdb = Memdb(Tree.new(), 0)
        (root / "run").mkdir()
        (root / "etc/corosync").mkdir(parents=True)
        (root / "etc/corosync/corosync.conf").write_text(conf(host_name(), "other"))
        self.change(
            write("corosync.conf", conf(host_name(), "other")),
            write(f"{HERE}/100.conf", "a"),
            write(f"{HERE}/101.conf", "b"),
            write(f"{THERE}/200.conf", "c"),
        )

    def change(self, *edits):
        for edit in edits:
            edit(self._memdb)
        (self.root / "config.db").unlink(missing_ok=True)
        build(self._memdb.tree, self.root / "config.db")

    def run(self, *options):
        return self._command_line("backup", "--state-dir", self.root, *options)

    def back_up(self, *options):
        self.now_s += DAY_S
        return Path(json.loads(self.run("--json", *options).out)["archive"])

    def back_up_as_earlier_release(self):
        archive = self.back_up()
        with tarfile.open(archive) as tar:
            members = {each.name: tar.extractfile(each).read() for each in tar if each.isfile()}
            headers = {each.name: each for each in tar}
        manifest = json.loads(members["pmxcfs-backup.json"])
        del manifest["number"], manifest["lost"]
        members["pmxcfs-backup.json"] = json.dumps(manifest).encode()
        with tarfile.open(archive, "w:gz") as tar:
            for name, content in members.items():
                headers[name].size = len(content)
                tar.addfile(headers[name], io.BytesIO(content))
        (self.root / "last-backup").write_text(f"{archive}\n")
        return archive

    def listed(self):
        rows = json.loads(self.run("--list", "--json").out)["archives"]
        return [Path(row["archive"]) for row in rows]

    def losses(self):
        return {loss.archive.path: loss.vmids for loss in present_losses(self.root)}


@pytest.fixture
def host(tmp_path, monkeypatch, capsys):
    host = Host(tmp_path, CommandLine(monkeypatch, capsys, ctl.main))
    default = str(tmp_path / "default")
    monkeypatch.setattr(host_files, "ROOT", tmp_path)
    monkeypatch.setattr("pmxcfs.tools.backup.settings.DIRECTORY", default)
    monkeypatch.setattr(backup_lookup, "DIRECTORY", default)
    monkeypatch.setattr("pmxcfs.tools.system.host.require_root", lambda: None)
    monkeypatch.setattr("pmxcfs.tools.system.host.systemctl", lambda *_: None)
    monkeypatch.setattr(time, "time", lambda: host.now_s + host.clock_error_s)
    Settings(default).save()
    return host


def test_the_list_says_what_changed_and_leaves_out_daily_routine(host):
    first = host.back_up_as_earlier_release()
    host.change(write("authkey.pub", "new"), write("ha/manager_status", "{}"))
    quiet = host.back_up()
    host.change(
        remove(f"{HERE}/100.conf"),
        move(f"{HERE}/101.conf", f"{THERE}/101.conf"),
        write(f"{THERE}/200.conf", "d"),
        write("storage.cfg", ""),
    )
    last = host.back_up()
    assert [line.split(None, 4)[2:] for line in host.run("--list").out.splitlines()[1:]] == [
        ["3", str(first), "(oldest)"],
        ["3", str(quiet), "none"],
        ["2", str(last), "removed 100; added storage.cfg; moved 101; changed 200"],
    ]
    row = json.loads(host.run("--list", "--json", last.parent).out)["archives"][-1]
    assert (row["time_s"], row["guests"]) == (host.now_s, [101, 200])
    assert row["changes"]["files"] == {"removed": [], "added": ["storage.cfg"], "changed": []}
    assert newest_with("100", host.root).path == quiet
    assert newest_with("/etc/pve/lxc/101.conf", host.root).path == last
    assert newest_with("999", host.root) is None


@pytest.mark.parametrize("kept_bytes", [0, -4])
def test_a_damaged_archive_is_reported_and_never_the_last_good_one(host, kept_bytes):
    good = host.back_up()
    damaged = host.back_up()
    damaged.write_bytes(damaged.read_bytes()[:kept_bytes])
    listing = host.run("--list")
    assert listing.status == 1
    assert f"{damaged}  (unreadable)" in listing.out
    assert newest_with("100", host.root).path == good
    host.change(rm_r(THERE))
    assert host.losses() == {good: [200]}


def test_the_last_backups_stay_whatever_the_clock_says(host):
    chance = Random(1)
    made = []
    for _ in range(10):
        host.clock_error_s = chance.choice([0, 900 * DAY_S, -900 * DAY_S])
        made.append(host.back_up("--keep", 3))
        if chance.random() < 0.3:
            (host.root / "last-backup").unlink()
        assert {*made[0].parent.iterdir()} == {*made[-3:]}
        assert host.listed() == made[-3:]
        assert latest(host.root).path == made[-1]


def test_an_earlier_releases_archive_from_the_future_does_not_displace_yesterdays(host):
    host.clock_error_s = 900 * DAY_S
    future = host.back_up_as_earlier_release()
    host.clock_error_s = 0
    made = [host.back_up_as_earlier_release() for _ in range(2)]
    assert host.listed() == [future, *made]
    made.append(host.back_up("--keep", 3))
    assert host.listed() == made


def test_latest_is_the_last_backup_in_any_directory_or_an_error(host):
    with pytest.raises(CommandError, match="no backup"):
        latest(host.root)
    host.back_up()
    host.back_up()
    renamed = host.back_up(host.root).rename(host.root / "before-upgrade.tar.gz")
    assert latest(host.root).path == renamed
    renamed.unlink()
    with pytest.raises(CommandError, match="mount its disk"):
        latest(host.root)
    (host.root / "last-backup").unlink()
    (host.root / "etc/machine-id").write_text("another host with this name")
    with pytest.raises(CommandError, match="this installation has not made any backup"):
        latest(host.root)


REMOVE_ALL = [remove(f"{HERE}/100.conf"), remove(f"{HERE}/101.conf"), remove(f"{THERE}/200.conf")]


@pytest.mark.parametrize(
    ("accident", "lost"),
    [
        ([rm_r("")], [100, 101, 200]),
        (REMOVE_ALL, [100, 101, 200]),
        ([rm_r("nodes/other")], [200]),
        ([write(f"{THERE}/200.conf", "")], [200]),
        ([rm_r("nodes/other"), write(f"{THERE}/201.conf", "")], [200]),
    ],
)
def test_the_last_good_backup_is_named_and_stays_until_the_guests_are_back(host, accident, lost):
    good = host.back_up()
    host.change(*accident)
    assert host.losses() == {good: lost}
    host.back_up("--keep", 1)
    host.change(write(f"{HERE}/300.conf", ""))
    said = host.run("--keep", 1).err
    assert f"pmxcfs-ctl restore {good} {' '.join(map(str, lost))}" in said
    host.back_up(host.root)
    assert host.losses() == {good: lost}
    host.change(*(write(f"{THERE}/{vmid}.conf", "back") for vmid in lost))
    assert host.losses() == {}
    assert [host.back_up("--keep", 1)] == host.listed()


def test_a_loss_from_before_the_upgrade_is_reported_until_its_archive_is_renamed(host):
    good = host.back_up_as_earlier_release()
    host.change(rm_r("nodes"))
    host.back_up_as_earlier_release()
    host.back_up()
    assert host.losses() == {good: [100, 101, 200]}
    good.rename(f"{good}.kept")
    assert host.losses() == {}


@pytest.mark.parametrize(
    "edits",
    [
        [remove(f"{THERE}/200.conf")],
        [move(f"{THERE}/200.conf", f"{HERE}/200.conf"), rm_r("nodes/other")],
        [write("corosync.conf", conf(host_name())), rm_r("nodes/other")],
    ],
)
def test_a_guest_or_node_that_was_removed_on_purpose_is_no_alarm(host, edits):
    host.back_up()
    host.change(*edits)
    assert host.run("--keep", 1).err == ""
    assert len(host.listed()) == 1


def test_destroying_all_guests_is_no_alarm_but_their_last_backup_stays(host):
    good = host.back_up()
    host.change(*REMOVE_ALL)
    log = host.root / "var/log/pve/tasks/index"
    log.parent.mkdir(parents=True)
    task = "UPID:a:00000001:00000002:{0:08X}:vzdestroy:{1}:root@pam: {0:08X} OK\n"
    log.write_text("".join(task.format(host.now_s - 9, vmid) for vmid in (100, 101)))
    assert host.losses(), "those were earlier guests with the same VMIDs"
    log.write_text("".join(task.format(host.now_s + 9, vmid) for vmid in (100, 101)))
    assert host.run("--keep", 1).err == ""
    assert good.exists()


def test_enabling_the_backup_on_the_boot_disk_warns(host, monkeypatch):
    monkeypatch.setattr("pmxcfs.tools.backup.settings.mount_on", lambda place: None)
    install_timer(host, monkeypatch)
    Settings.load().save()
    assert "boot disk" in host.run("--enable").err


def install_timer(host, monkeypatch, name="pmxcfs-backup.timer"):
    """Give the host a systemctl and one unit file, but no running systemd."""
    monkeypatch.setattr(units, "SYSTEMD", host.root / "run/systemd/system")
    monkeypatch.setattr(units, "UNIT_DIRECTORIES", [host.root])
    monkeypatch.setattr("shutil.which", lambda name: f"/usr/bin/{name}")
    (host.root / name).touch()


def test_enabling_without_the_timer_says_what_to_install_and_changes_nothing(host, monkeypatch):
    install_timer(host, monkeypatch, "another.timer")
    archive, settings = host.back_up(), Settings.load()
    result = host.run("--enable", "--keep", 1)
    assert (result.status, "make install-tools" in result.err) == (1, True)
    assert (host.listed(), Settings.load()) == ([archive], settings)


@pytest.mark.parametrize("option", ["--include", "--exclude"])
def test_an_empty_path_is_refused(host, option):
    result = host.run(option, "")
    assert (result.status, "the path is empty" in result.err, host.listed()) == (255, True, [])


def test_enabling_prints_the_remembered_paths_and_warns_of_a_typo(host, monkeypatch):
    install_timer(host, monkeypatch)
    (host.root / "srv").mkdir()
    host.run("--enable", "--include", "/srv")
    result = host.run("--enable", "--exclude", "/etc/wiregaurd")
    assert "includes /srv\nthe nightly backup excludes /etc/wiregaurd\n" in result.out
    assert "--exclude /etc/wiregaurd had no effect" in result.err
    result = host.run("--enable", "--include", "/etc/wiregaurd")
    assert (result.status, "wiregaurd" in result.out + result.err) == (0, False)


def test_the_list_counts_changed_host_files(host):
    (host.root / "etc/hosts").write_text("a")
    (host.root / "etc/fstab").write_text("a")
    host.back_up()
    (host.root / "etc/hosts").write_text("b")
    (host.root / "etc/fstab").unlink()
    host.back_up()
    (host.root / "etc/hosts").chmod(0o600)
    host.back_up()
    host.back_up()
    changes = [line.split(None, 4)[4] for line in host.run("--list").out.splitlines()[2:]]
    assert changes == ["removed /etc/fstab; changed /etc/hosts", "changed /etc/hosts", "none"]


def test_the_newest_archive_with_an_entry_is_found(host):
    host.change(write("storage.cfg", "dir: a\n\tpath /a\n\ndir: b\n\tpath /b\n"))
    with_both = host.back_up()
    host.change(write("storage.cfg", "dir: a\n\tpath /a\n"))
    host.back_up()
    assert newest_with("storage.cfg:b", host.root).path == with_both
    assert newest_with("storage.cfg:c", host.root) is None


def test_the_latest_backup_is_found_after_the_host_was_renamed(host, monkeypatch):
    archive = host.back_up()
    for module in (backup_lookup, catalog):
        monkeypatch.setattr(module, "host_name", lambda: "renamed")
    assert latest(host.root).path == archive
    assert f"was called {host_name()}" in backup_lookup.problem_of_last([], host.root)
