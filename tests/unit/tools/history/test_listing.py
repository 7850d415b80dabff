"""``history`` lists one line for each command, by key, from the revisions and the backups."""

import json
import os

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.tree.operations import Delete, Rename
from pmxcfs.tools.planner.decisions import EntryName
from pmxcfs.tools.timeline import backups, lookup
from tests.support.scenes.history import ANN, BOB

VM, MOVED = (b"nodes/%b/qemu-server/100.conf" % node for node in (b"a", b"b"))
QM = Author("qm set 100", 1000, None, "ann", "1000 1")
STORAGES = b"dir: local\n\tpath /a\n\nnfs: nas\n\tserver %b\n"


def memory(size):
    return b"cores: 1\nmemory: %d\n" % size


def test_each_call_of_qm_is_one_line_however_quickly_they_follow(host):
    host.save(VM, memory(2048))
    host.start()
    host.author = QM
    for old, new in ((2048, 64), (64, 2048)):
        host.pause(0.5)
        host.save(VM, memory(old) + b"\n[PENDING]\nmemory: %d\n" % new)
        host.pause(0.5)
        host.save(VM, memory(new))
    assert host.listed("history 100") == [
        "100: memory 2048 -> 64, by ann (qm set 100)",
        "100: memory 64 -> 2048, by ann (qm set 100)",
    ]
    assert "100.conf (20 bytes)" in host.ctl("history --revisions 100").out
    assert "sha256" in json.loads(host.ctl("history --json 100").out.splitlines()[-1])


def test_a_task_that_only_locks_a_guest_is_not_listed(host):
    host.save(VM, memory(1))
    host.start()
    host.author = Author("task vzdump", session="task 1")
    host.save(VM, memory(1) + b"lock: backup\n")
    host.pause(600)
    host.save(VM, memory(1))
    assert host.listed("history 100") == []


@pytest.mark.parametrize("name", ["100", "vm:100", "nodes/a/qemu-server/100.conf", "nodes/b"])
def test_a_guest_is_followed_to_another_node(host, name):
    host.save(VM, memory(1))
    host.make_directories(b"nodes/b/qemu-server")
    host.start()
    host.do(Rename(VM, MOVED))
    host.pause()
    host.author = BOB
    host.save(MOVED, memory(2))
    assert host.listed(f"history {name}") == [
        "100: moved a/qemu-server -> b/qemu-server, by ann (vim)",
        "100: memory 1 -> 2, by bob (sed)",
    ]


def test_a_key_is_found_behind_many_later_changes(host):
    host.save(VM, memory(2048))
    host.start()
    host.author = BOB
    host.save(VM, memory(64))
    host.author = ANN
    for number in range(60):
        host.pause(3600)
        host.save(VM, memory(64) + b"\n[s%d]\nmemory: 1\nsnaptime: 1\n" % number)
    assert host.listed("history 100")[0] == "100: memory 2048 -> 64, by bob (sed)"
    assert host.listed("history --only memory 100") == ["100: memory 2048 -> 64, by bob (sed)"]
    assert "-memory: 2048\n+memory: 64\n" in host.ctl("history --only memory --patch 100").out
    assert "earlier changes" in host.ctl("history").err


def test_an_entry_has_only_its_own_changes(host):
    host.save(b"storage.cfg", STORAGES % b"x")
    host.start()
    for text in (STORAGES % b"y", (STORAGES % b"y").replace(b"/a", b"/b")):
        host.pause()
        host.save(b"storage.cfg", text)
    assert host.listed("history storage.cfg:nas") == [
        "storage.cfg: nas server x -> y, by ann (vim)"
    ]
    assert host.ctl("show storage.cfg:nas").out == "nfs: nas\n\tserver y\n"
    assert "-\tserver x\n+\tserver y\n" in host.ctl("diff storage.cfg:nas").out


def test_without_a_history_the_backups_are_compared(host):
    host.save(VM, memory(1))
    _, second = host.back_up(), host.back_up()
    host.save(VM, memory(2))
    third = host.back_up()
    assert f"restore --only memory {second} 100" in host.ctl("history --only memory 100").err
    host.do(Delete(VM))
    assert host.listed("history 100") == [
        f"100: memory 1 -> 2, since {second}",
        f"100: removed, since {third}",
    ]
    notes = host.ctl("history --only memory 100").err
    assert "3 backups" in notes
    assert "up to 1 d 0 h apart" in notes
    missing = host.ctl("show 100")
    assert (missing.status, missing.err.split()[-2:]) == (1, ["100", str(third)])
    assert host.ctl(f"show 100 {third}").out == memory(2).decode()
    assert host.ctl("show --at '36 hours ago' 100").out == memory(1).decode()
    assert "--by-key" in host.ctl("history --json").err


def test_backups_extend_the_history_and_fill_its_gaps(host):
    host.save(VM, memory(1))
    first = host.back_up()
    host.save(VM, memory(2))
    host.start()
    host.pause()
    host.save(VM, memory(3))
    host.back_up()  # the history covers this one
    host.stop()
    host.save(VM, memory(4))
    in_gap = host.back_up()
    host.save(VM, memory(5))
    host.start()
    lines = [line for line in host.listed("history 100") if line.startswith("100")]
    assert [line.partition(",")[0] for line in lines] == [
        f"100: memory {size} -> {size + 1}" for size in range(1, 5)
    ]
    assert [lines[0].split()[-1], lines[3].split()[-1]] == [str(first), str(in_gap)]

    versions = lookup.versions_of([100], host.root, host.mount)[100]
    assert [each.text for each in versions] == [memory(size) for size in (5, 4, 3, 2, 1)]
    assert [each.archive for each in versions[1::3]] == [in_gap, first]
    assert host.ctl(f"show 100 {versions[2].revision}").out == memory(3).decode()


def test_the_last_change_of_an_entry_is_one_line_with_its_command(host):
    host.save(b"storage.cfg", STORAGES % b"x")
    archive = host.back_up()
    host.save(b"storage.cfg", b"dir: local\n\tpath /a\n")
    host.export()
    nas, local = (EntryName(b"storage.cfg", name) for name in (b"nas", b"local"))
    found = lookup.last_changes([nas, local], host.root, host.mount)
    assert [*found] == [nas]
    assert found[nas].line.endswith(f"nas removed, since {archive}")
    assert found[nas].command == f"pmxcfs-ctl restore {archive} storage.cfg:nas"


@pytest.mark.parametrize("kept_bytes", [0, 100, -20])
def test_a_damaged_archive_is_named_and_the_others_are_used(host, kept_bytes):
    archives = []
    for size in (1, 2, 3):
        host.save(VM, memory(size))
        archives.append(host.back_up())
    archives[1].write_bytes(archives[1].read_bytes()[:kept_bytes])
    for line in ("history 100", "diff --since '60 hours ago'"):
        result = host.ctl(line)
        assert (result.status, "memory 1 -> 3" in result.out) == (1, True)
        assert f"{archives[1]} cannot be read" in result.err


@pytest.mark.parametrize("start", [0, 4096])
def test_a_damaged_history_is_named_and_the_backups_are_used(host, start):
    host.start()
    host.save(VM, memory(1))
    host.back_up()
    host.save(VM, memory(2))
    host.stop()
    content = host.path.read_bytes()
    host.path.write_bytes(content[:start] + b"\xff" * (len(content) - start))
    for line in ("history 100", "history", "diff --since yesterday", "diff 100"):
        result = host.ctl(line)
        assert (result.status, "memory" in result.out) == (1, True), result.err
        assert str(host.path) in result.err


def test_a_hung_backup_share_only_delays_the_history(host, monkeypatch):
    host.save(VM, memory(1))
    host.back_up()
    host.start()
    host.save(VM, memory(2))
    monkeypatch.setattr(backups, "STALL_S", 0.3)
    monkeypatch.setattr(backups.backup_lookup, "host_archives", lambda _: os.read(os.pipe()[0], 1))
    result = host.ctl("history 100")
    assert (result.status, "memory 1 -> 2" in result.out) == (1, True)
    assert "has not answered" in result.err


def test_undo_names_the_backup_for_a_time_before_the_history(host):
    host.save(VM, memory(1))
    archive = host.back_up()
    host.save(VM, memory(2))
    host.back_up()
    host.start()
    result = host.ctl("undo --yes --only memory --since '1 day ago' 100")
    assert (result.status, host.files()[VM]) == (1, memory(2))
    assert f"pmxcfs-ctl restore --only memory {archive} 100" in result.out


def test_whichever_page_of_the_history_is_damaged_no_change_is_missing_in_silence(host):
    host.save(VM, memory(0))
    host.start()
    for size in range(1, 200):
        host.pause()
        host.save(VM, memory(size))
    host.stop()
    content, intact = host.path.read_bytes(), host.ctl("history 100").out
    partial = 0
    for start in range(0, len(content), 4096):
        host.path.write_bytes(content[:start] + b"\xff" * 4096 + content[start + 4096 :])
        result = host.ctl("history 100")
        assert result.out == intact or (result.status, str(host.path) in result.err) == (1, True)
        partial += result.status == 1 and "memory 198 -> 199" in result.out
    assert partial


def test_a_file_of_an_unknown_format_has_no_hash_since_it_may_be_the_draft_of_a_secret(host):
    host.start()
    host.save(VM, memory(64))
    host.save(b"draft", b"root@pam!backup hunter2\n")
    guest, draft = map(json.loads, host.ctl("history --json").out.splitlines()[-2:])
    assert guest["sha256"]
    assert (draft["path"], draft["sha256"]) == ("draft", None)
