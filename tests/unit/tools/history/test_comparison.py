"""``diff`` shows the net change of a period, or since a backup, by guest and entry."""

import json

import pytest

from pmxcfs.core.tree.operations import Delete
from tests.support.scenes.history import ANN, BOB

WEB, DB = (b"nodes/a/qemu-server/%d.conf" % vmid for vmid in (100, 101))
LOCAL, NAS = b"dir: local\n\tpath /a\n\n", b"nfs: nas\n\tserver x\n\n"

WITH_AUTHORS = """\
guest 100 (web), by ann (vim) and bob (sed)
    memory 2048 -> 64
storage.cfg:local, by ann (vim)
    path /a -> /b
storage.cfg:nas, removed, by bob (sed)
    type nfs
    server x
"""


def work(host):
    """Make a backup and a day's changes, of which those of guest 101 cancel each other."""
    host.save(WEB, b"memory: 2048\nname: web\n")
    host.save(DB, b"memory: 1\n")
    host.save(b"storage.cfg", LOCAL + NAS)
    host.make_directories(b"priv/lock/held")
    archive = host.back_up()
    for host.author, size, of_db, storages in ((ANN, 512, 2, NAS), (BOB, 64, 1, b"")):
        host.pause()
        host.save(WEB, b"memory: %d\nname: web\n" % size)
        host.save(DB, b"memory: %d\n" % of_db)
        host.save(b"storage.cfg", LOCAL.replace(b"/a", b"/b") + storages)
    host.do(Delete(b"priv/lock/held"))
    return archive


def without_authors(text):
    return [line.partition(", by")[0] for line in text.splitlines()]


def test_a_period_is_grouped_by_guest_and_entry(host):
    host.start()
    work(host)
    assert host.ctl("diff --since 1h").out == WITH_AUTHORS
    assert host.ctl("diff --since 1h 100 101").out.splitlines() == WITH_AUTHORS.splitlines()[:2]
    assert (
        host.ctl("diff --since 1h --only path").out.splitlines() == WITH_AUTHORS.splitlines()[2:4]
    )
    assert "-memory: 2048\n+memory: 64\n" in host.ctl("diff --since 1h --patch").out
    assert json.loads(host.ctl("diff --since 1h --json 100").out)["changes"] == [
        {"entry": "", "key": "memory", "old": "2048", "new": "64"}
    ]
    assert "Nothing differs" in host.ctl("diff --since now").err
    assert "Nothing is known before" in host.ctl("diff --since 1year").err


@pytest.mark.parametrize("line", ["diff latest", "diff {}", "diff --since 1h"])
def test_the_present_is_compared_with_a_backup(host, line):
    archive = work(host)
    result = host.ctl(line.format(archive))
    assert (result.status, result.out.splitlines()) == (0, without_authors(WITH_AUTHORS))
    assert ("may be older than the requested time" in result.err) == ("--since" in line)


def test_a_directory_has_the_changes_of_its_last_action(host):
    host.start()
    work(host)
    result = host.ctl(f"diff {host.mount}")
    assert ("memory 512 -> 64" in result.out, "ann" in result.out) == (True, False)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("diff latest 999", "has guest 999"),
        ("diff latest --since 1h", "either one backup or --since"),
        ("diff /nowhere/backup.tar.gz", "/nowhere/backup.tar.gz"),
        ("diff 100 99999", "has no revision 99999"),
        ("diff --since 1h storge.cfg", "storge.cfg"),
        ("diff --since 1h storage.cfg:typo", "storage.cfg:typo"),
        ("history --only a=b", "list of keys"),
    ],
)
def test_a_mistaken_argument_is_named(host, line, message):
    host.start()
    work(host)
    result = host.ctl(line)
    assert (result.status != 0, result.out, message in result.err) == (True, "", True)
