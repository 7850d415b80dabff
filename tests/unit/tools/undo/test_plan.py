"""What an undo refuses, and that the printed command overrides each refusal."""

import re

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from tests.support.accident_model import corosync_conf
from tests.support.scenes.history import ANN, BOB, printed_commands

HERE, THERE = b"nodes/a/qemu-server/100.conf", b"nodes/b/qemu-server/100.conf"
OLD = b"scsi0: local:vm-100-disk-0,size=1G\n"
DISK, GIB = "local:vm-100-disk-0", 2**30
SNAPSHOT = b"\n[monday]\n" + OLD
TASK = Author("task qmmove 100", None, "root@pam", None, "task 7 7")


def refused(node, moment, path="/etc/pve"):
    """Run an undo that must change nothing; return its output."""
    before = node.files()
    status, said = node.run(f"undo --yes --since @{moment / 1000} {path}")
    assert (status, node.files()) == (1, before), said
    return said


def override(node, said):
    """Run the first printed command; return its output."""
    status, said = node.run(printed_commands(said)[0])
    assert status == 0, said
    return said


def by_a_task(node, *texts):
    node.author = TASK
    for text in texts:
        node.save(HERE, text)


def migrate(node):
    node.author = TASK._replace(program="task qmigrate 100", session="task 8 8")
    node.make_directories(b"nodes/b/qemu-server")
    text = node.files()[HERE]
    node.save(HERE, text + b"lock: migrate\n")
    node.do(Rename(HERE, THERE))
    node.save(THERE, text)


def test_new_files_are_only_removed_on_request(node):
    moment = node.pause()
    node.save(b"d/f", b"text")
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, len(node.files())) == (0, 2)
    override(node, said)
    assert not node.files()


def test_renamed_file_is_only_removed_if_its_old_path_is_restored(node):
    node.save(b"priv/key", b"secret")
    moment, before = node.pause(), node.files()
    node.do(Rename(b"priv/key", b"priv/old"))
    assert node.undone(b"", since=moment) == {b"priv/key": b"secret", b"priv/old": "remove"}
    override(node, refused(node, moment, "--exact priv/old"))
    assert node.files() == before


def by_two_people(node, path):
    node.save(path, b"ann's")
    node.author = BOB
    node.save(path, b"bob's")


def by_an_unknown_author(node, path):
    node.save(path, b"ann's")
    node.author = Author()
    node.save(path, b"from a C node")


def moved_and_removed(node, path):
    node.do(Mkdir(b"nodes/b"), Mkdir(b"nodes/b/qemu-server"), Rename(path, THERE), Delete(THERE))


def created_again(node, path):
    node.do(Delete(path))
    node.pause()
    node.save(path, b"lock: create\n")
    node.pause()
    node.save(path, OLD + b"name: other\n")


def replaced_by_a_directory(node, path):
    node.do(Delete(path))
    node.save(path + b"/new", b"")


def changed_unrecorded(node, path):
    node.save(path, b"recorded")
    node.apply(Write(path, 0, b"unrecorded"))


@pytest.mark.parametrize(
    ("path", "change", "reason"),
    [
        (b"priv/authkey.key", b"renewed", "a key or a certificate"),
        (b"f", replaced_by_a_directory, "was replaced by a directory"),
        (b"f", changed_unrecorded, "change was not recorded in the history"),
        (HERE, moved_and_removed, "on another node"),
        (HERE, created_again, "another guest"),
        (HERE, OLD + b"lock: migrate\n", "the lock of a task would be dropped"),
        (HERE, OLD + b"scsi1: ceph:vm-100-disk-1\n", "name them: guest 100 (ceph:vm-100-disk-1)"),
        (HERE, OLD + SNAPSHOT, "name them: guest 100 (snapshot monday)"),
        (HERE, OLD.replace(b"1G", b"2G"), "would get their old size: guest 100"),
        (HERE, b"memory: 1\n", "were deleted: guest 100 (local:vm-100-disk-0)"),
    ],
)
def test_a_refusal_prints_the_command_that_overrides_it(node, path, change, reason):
    node.volumes = {} if "deleted" in reason else {DISK: 2 * GIB, "ceph:vm-100-disk-1": GIB}
    node.save(path, OLD)
    moment = node.pause()
    if callable(change):
        change(node, path)
    else:
        node.author = TASK
        node.save(path, change)
    said = refused(node, moment)
    assert reason in said
    override(node, said)
    assert node.files()[path] == OLD


@pytest.mark.parametrize(
    ("change", "warning"),
    [(by_two_people, "several people"), (by_an_unknown_author, "author of a change is unknown")],
)
def test_the_authors_are_shown_and_decide_nothing(node, change, warning):
    node.save(b"datacenter.cfg", OLD)
    moment = node.pause()
    change(node, b"datacenter.cfg")
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, node.files()[b"datacenter.cfg"], warning in said) == (0, OLD, True)


def test_a_deleted_user_only_returns_by_name_and_with_its_second_factor(node):
    node.save(b"user.cfg", b"user:root@pam:1:0:\nuser:ann@pam:1:0:\n")
    node.save(b"priv/tfa.cfg", b'{"users": {"ann@pam": {"totp": [1]}}}')
    moment, before = node.pause(), node.files()
    node.save(b"priv/tfa.cfg", b'{"users": {}}')
    node.save(b"user.cfg", b"user:root@pam:1:0:\n")
    assert "restricted may return: user.cfg (ann@pam)" in refused(node, moment)
    assert node.run(f"undo --yes --since @{moment / 1000} user.cfg")[0] == 0
    assert node.files() == before


def test_a_guest_with_another_uuid_is_another_guest(node):
    node.save(HERE, b"smbios1: uuid=1\n")
    moment = node.pause()
    node.save(HERE, b"smbios1: uuid=2\n")
    assert "another guest" in node.undone(b"", since=moment)[HERE]


@pytest.mark.parametrize("author", [TASK, None, ANN])
@pytest.mark.parametrize("rest", [b"", b"unused0: local:vm-100-disk-0\n"])
def test_switching_to_another_volume_needs_force_whoever_has_changed_it(node, author, rest):
    node.volumes = {DISK: GIB, "ceph:vm-100-disk-0": GIB}
    node.save(HERE, OLD)
    moment = node.pause()
    node.author = author
    node.save(HERE, OLD.replace(b"local", b"ceph") + rest)
    said = refused(node, moment, HERE.decode())
    assert "name them: guest 100 (ceph:vm-100-disk-0)" in said
    assert "--force" in printed_commands(said)[0]
    override(node, said)
    assert node.files()[HERE] == OLD


@pytest.mark.parametrize("typo", [(b"disk-0", b"disk-9"), (b"1G", b"11G"), (b"scsi0", b"scis0")])
def test_a_typo_in_a_disk_line_is_undone_if_the_storage_shows_it(node, typo):
    node.volumes = {DISK: GIB}
    node.save(HERE, OLD)
    node.pause()
    node.save(HERE, OLD.replace(*typo))
    assert (node.run("undo --yes /etc/pve")[0], node.files()[HERE]) == (0, OLD)


def test_without_proxmox_the_returning_volumes_are_named_as_not_checked(node):
    node.save(HERE, OLD)
    node.pause()
    node.do(Delete(HERE))
    status, said = node.run("undo --yes /etc/pve")
    assert (status, node.files()[HERE]) == (0, OLD)
    assert re.search(f"not checked: .*{DISK}", said)


def test_undo_of_a_snapshot_rollback_warns_that_disks_stay_rolled_back(node):
    node.save(HERE, b"memory: 2\n" + OLD + SNAPSHOT)
    moment = node.pause()
    by_a_task(node, b"lock: rollback\n" + OLD + SNAPSHOT, OLD + SNAPSHOT)
    said = override(node, refused(node, moment))
    assert re.search("stay rolled back.*scsi0=local:vm-100-disk-0", said)


def test_destroyed_guest_is_only_restored_by_force_with_a_warning_for_each_disk_and_snapshot(node):
    text = b"ide2: local:iso/a.iso,media=cdrom\nunused0: nfs:100/b.raw\n" + OLD + SNAPSHOT
    node.save(HERE, text)
    node.pause()
    node.volumes = {}
    by_a_task(node, b"lock: destroyed\n")
    node.do(Delete(HERE))
    status, said = node.run("undo --yes /etc/pve")
    assert (status, HERE in node.files()) == (1, False)
    said = override(node, said)
    assert node.files()[HERE] == text
    warnings = "".join(line for line in said.splitlines() if line.startswith("warning"))
    assert all(name in warnings for name in ("vm-100-disk-0", "nfs:100/b.raw", "snapshot monday"))
    assert "a.iso" not in warnings


def test_a_bad_edit_before_a_migration_is_undone_where_the_guest_is_now(node):
    node.volumes = {DISK: GIB}
    node.save(HERE, OLD)
    moment = node.pause()
    node.save(HERE, OLD + b"memory: bad\n")
    node.pause()
    migrate(node)
    status, said = node.run(f"undo --yes {THERE.decode()}")
    assert (status, "to move the guest back, run on b: qm migrate 100 a\n" in said) == (1, True)
    assert printed_commands(refused(node, moment, HERE.decode()))[0].endswith(THERE.decode())
    by_old_path = node.run(f"undo --yes {HERE.decode()}")[1]
    assert printed_commands(by_old_path)[-2] == printed_commands(said)[-2]
    assert node.run(printed_commands(said)[-2])[0] == 0
    assert (node.files()[THERE], HERE in node.files()) == (OLD, False)


def test_a_file_that_has_moved_without_its_disks_is_moved_back_and_not_migrated(node):
    node.volumes = {}
    node.save(HERE, OLD)
    moment = node.pause()
    migrate(node)
    assert f"mv /etc/pve/{THERE.decode()} /etc/pve/{HERE.decode()}" in refused(node, moment)


def test_the_configuration_of_a_guest_whose_vmid_was_reused_can_be_printed(node):
    node.save(HERE, OLD)
    moment = node.pause()
    node.do(Delete(HERE))
    node.save(b"nodes/a/lxc/100.conf", b"hostname: other\n")
    assert override(node, refused(node, moment, HERE.decode())) == OLD.decode()


@pytest.mark.parametrize(
    ("path", "text", "reason"),
    [
        (b"notes", b"", None),
        (b"ha/resources.cfg", b"vm: 100\n", "guest 100 is managed by HA"),
        (b"replication.cfg", b"local: 100-0\n\ttarget a\n", "guest 100 is replicated"),
    ],
)
def test_a_move_to_another_node_is_reverted_as_a_whole_or_not_at_all(node, path, text, reason):
    node.save(HERE, OLD)
    node.save(b"jobs.cfg", b"vzdump: x\n\tnode a\n")
    node.save(path, text)
    node.make_directories(b"nodes/b/qemu-server")
    moment, before = node.pause(), node.files()
    node.do(Rename(HERE, THERE))
    node.save(b"jobs.cfg", b"vzdump: x\n\tnode b\n")
    if reason:
        assert reason in refused(node, moment)
    else:
        assert (node.run("undo --yes /etc/pve")[0], node.files()) == (0, before)


@pytest.mark.parametrize("program", ["pmxcfs-ctl move-node", "mv", None])
@pytest.mark.parametrize("has_followed", [False, True])
def test_only_its_disks_decide_whether_a_guest_moves_back(node, program, has_followed):
    node.volumes, node.node_of_volumes = {DISK: GIB}, "b" if has_followed else "a"
    node.save(b"corosync.conf", corosync_conf(["a", "b"]).encode())
    node.save(HERE, OLD)
    node.make_directories(b"nodes/b/qemu-server")
    moment, before = node.pause(), node.files()
    node.author = Author(program)
    node.do(Rename(HERE, THERE))
    if has_followed:
        assert "qm migrate 100 a" in refused(node, moment)
    else:
        assert (node.run("undo --yes /etc/pve")[0], node.files()) == (0, before)


def test_swap_file_is_only_restored_on_request(node):
    node.save(b"d/.f.swp", b"swap")
    moment = node.pause()
    node.do(Delete(b"d/.f.swp"))
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, b"d/.f.swp" in node.files()) == (0, False)
    override(node, said)
    assert node.files()[b"d/.f.swp"] == b"swap"


@pytest.mark.parametrize("with_older_file", [False, True])
@pytest.mark.parametrize("temporary", [b"d/f.new", b"d/f.tmp.1"])
def test_a_new_file_is_removed_without_restoring_its_temporary_file(
    node, temporary, with_older_file
):
    node.save(b"d/older", b"good")
    node.pause()
    if with_older_file:
        node.save(b"d/older", b"bad")
    node.do(Create(temporary), Write(temporary, 0, b"text"))
    node.pause(0.3)
    node.do(Rename(temporary, b"d/f"))
    older = {b"d/older": b"good"} if with_older_file else {}
    assert node.undone(b"d/f") == {b"d/f": "it is new"}
    assert node.undone(b"d", is_exact=True) == {b"d/f": "remove", **older}


def test_a_file_is_followed_through_the_renames_of_one_action(node):
    node.save(b"a", b"old")
    node.pause()
    node.do(Rename(b"a", b"b"), Rename(b"b", b"c"), Create(b"f.new"), Rename(b"f.new", b"f"))
    assert node.undone(b"f", is_exact=True) == {b"f": "remove"}
    assert node.undone(b"a", b"c") == {b"a": b"old", b"c": "remove"}
    assert node.undone(b"c", is_exact=True) == {
        b"c": "it was moved from a, which this undo does not restore"
    }


def test_an_exact_undo_restores_nothing_that_the_action_has_created(node):
    node.do(Mkdir(b"d"))
    node.pause()
    node.save(b"d/scratch", b"text")
    node.save(b"d/new", b"other")
    node.do(Delete(b"d/scratch"))
    assert node.undone(b"d", is_exact=True) == {b"d/new": "remove"}


def test_a_guest_under_ha_that_was_overwritten_with_another_ones_file_gets_its_own_back(node):
    own, other = (b"smbios1: uuid=%d\n" % number for number in (1, 2))
    node.save(HERE, own)
    node.save(b"nodes/a/qemu-server/101.conf", other)
    node.save(b"ha/resources.cfg", b"vm: 100\n")
    node.pause()
    node.save(HERE, other)
    assert node.undone(HERE) == {HERE: own}


def test_a_guest_that_ha_manages_is_only_removed_by_force(node):
    moment = node.pause()
    node.save(HERE, OLD)
    node.save(b"ha/resources.cfg", b"vm: 100\n")
    arguments = f"--exact {HERE.decode()} ha/resources.cfg"
    said = refused(node, moment, f"--exact {HERE.decode()}")
    assert "guest 100 is managed by HA" in said
    assert "--force" not in "".join(printed_commands(said)), "that would remove a guest in use"
    assert node.run(f"undo --yes --force --since @{moment / 1000} {arguments}")[0] == 0
    assert HERE not in node.files()


@pytest.mark.parametrize(
    ("path", "may_be_named"),
    [
        (b"cluster-id", False),
        (b"virtual-guest/used-guest-ids", False),
        (b"priv/storage/pbs.pw", True),
        (b"priv/unknown", True),
        (b"sdn/pve-ipam-state.json", True),
    ],
)
def test_what_lasts_is_not_undone_with_its_directory(node, path, may_be_named):
    node.save(path, b"100\n")
    since = f"undo --yes --exact --force --since @{node.pause() / 1000}"
    node.save(path, b"100-101\n")
    assert (node.run(since)[0], node.files()[path]) == (may_be_named, b"100-101\n")
    status, _ = node.run(f"{since} {path.decode()}")
    assert (status, node.files()[path]) == ((0, b"100\n") if may_be_named else (1, b"100-101\n"))


def test_the_removed_journal_of_a_key_rotation_only_returns_by_name(node):
    journal = b"priv/cephx-key-migration.json"
    node.save(journal, b"started")
    moment = node.pause()
    node.do(Delete(journal))
    override(node, refused(node, moment))
    assert node.files()[journal] == b"started"


@pytest.mark.parametrize("memory", [b"1", b"2"])
def test_a_guest_keeps_the_uid_that_it_got_later(node, memory):
    meta = b"meta: rtime=5,uid=%b\n" % (b"a" * 20)
    node.save(HERE, b"memory: 1\n" + OLD)
    moment = node.pause()
    node.save(HERE, b"memory: %b\n" % memory + meta + OLD)
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, node.files()[HERE]) == (0, b"memory: 1\n" + meta + OLD), said


@pytest.mark.parametrize("header", [b"dir local", b"\xef\xbb\xbfdir: local"])
def test_an_entry_that_cannot_return_keeps_its_unreadable_text(node, header):
    storages = b"dir: local\n\tpath /srv\n\tcontent iso\n\ndir: other\n\tpath /other\n"
    node.save(HERE, OLD)
    node.save(b"storage.cfg", storages)
    moment = node.pause()
    node.save(b"storage.cfg", storages.replace(b"dir: local", header).replace(b"/other", b"/b"))
    said = refused(node, moment, "/etc/pve/storage.cfg")
    assert "no longer be available to guest 100" in said
    override(node, said)
    assert node.files()[b"storage.cfg"] == storages


def test_other_entries_return_over_unreadable_text_although_one_cannot(node):
    other = b"dir: other\n\tpath /other\n"
    node.save(HERE, OLD)
    node.save(b"storage.cfg", b"dir: local\n\tpath /srv\n\tcontent iso\n\n" + other)
    node.pause()
    node.save(b"storage.cfg", b"output of some command\n")
    assert node.run("undo --yes /etc/pve/storage.cfg")[0] == 1
    assert node.files()[b"storage.cfg"] == other
