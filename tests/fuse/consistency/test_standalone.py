"""On a standalone node, a new file costs one commit, and the kernel's cached names are valid."""

import os
import signal
import subprocess
import threading
from errno import EEXIST, ENOENT

import pytest

from pmxcfs.daemon.fuse.drafts import PERIOD_S
from tests.fuse.calls import listed, put, refusal

EXCLUSIVE = os.O_WRONLY | os.O_CREAT | os.O_EXCL


def begin_save(path, text=b"new"):
    draft = path.with_name(f"{path.name}.tmp.{threading.get_native_id()}")
    put(draft, text, 0, EXCLUSIVE)
    return draft


def save(path, text=b"new"):
    begin_save(path, text).rename(path)


def version(daemon):
    return daemon.status()["tree_version"]


@pytest.fixture
def own_daemon(new_daemon):
    daemon = new_daemon()
    daemon.start()
    for folder in ("a/lxc", "b/lxc"):
        (daemon.mountpoint / "nodes" / folder).mkdir(parents=True)
    return daemon


def test_a_new_guest_is_one_change_that_survives_a_crash(own_daemon):
    guests, before = own_daemon.mountpoint / "nodes/a/lxc", version(own_daemon)
    for vmid in range(100, 120):
        save(guests / f"{vmid}.conf", b"guest %d" % vmid)
    save(own_daemon.mountpoint / "nodes/a/lrm_status")  # only the spool has this one
    assert version(own_daemon) - before < 2 * 21  # a save that is held up for long takes three
    assert '"119": { "node": "a"' in (own_daemon.mountpoint / ".vmlist").read_text()
    own_daemon.kill()
    own_daemon.detach()
    own_daemon.start()
    assert [path.read_text() for path in sorted(guests.iterdir())] == [
        f"guest {vmid}" for vmid in range(100, 120)
    ]
    assert (own_daemon.mountpoint / "nodes/a/lrm_status").read_text() == "new"


def test_a_save_gives_no_vmid_a_second_owner_and_no_guest_directory_a_file(own_daemon):
    nodes = own_daemon.mountpoint / "nodes"
    drafts = [begin_save(nodes / name / "lxc/100.conf") for name in "ab"]
    drafts[0].rename(nodes / "a/lxc/100.conf")
    assert refusal(drafts[1].rename, nodes / "b/lxc/100.conf") == EEXIST
    assert listed(nodes / "b/lxc") == [drafts[1].name]
    drafts[1].rename(nodes / "b/lxc/101.conf")
    assert refusal(save, nodes / "a/qemu-server") == ENOENT


@pytest.mark.parametrize("how", ["signal", "unmount"])
def test_an_orderly_stop_loses_no_draft(own_daemon, how):
    paths = [own_daemon.mountpoint / f"file{number}" for number in range(20)]
    save(paths[0], b"old")
    drafts = [begin_save(path, b"first\n") for path in paths]
    if how == "signal":
        own_daemon.stop(signal.SIGTERM)
    else:
        subprocess.run(["umount", own_daemon.mountpoint], check=True)
        own_daemon.wait()
    own_daemon.start()
    for draft, path in zip(drafts, paths, strict=True):
        with draft.open("a") as file:
            file.write("second\n")
        draft.rename(path)
        assert path.read_text() == "first\nsecond\n"


SAVES = {
    "a shell": "echo $1 >f.tmp.$$ && mv f.tmp.$$ f",
    "a shell with noclobber": "set -C; echo $1 >f.tmp.$$ && mv f.tmp.$$ f",
    "in two steps": "set -C; : >f.tmp.$$; echo $1 >>f.tmp.$$; mv f.tmp.$$ f",
    "slowly": f"set -C; : >f.tmp.$$; sleep {2.2 * PERIOD_S}; echo $1 >>f.tmp.$$; mv f.tmp.$$ f",
    "with a backup": "set -C; echo $1 >f.tmp.$$; mv -b f.tmp.$$ f; rm -f f~",
    "with a copy": "set -C; echo $1 >f.tmp.$$; cp f.tmp.$$ f; rm f.tmp.$$",
    "with a mode": "set -C; echo $1 >f.tmp.$$; chmod 640 f.tmp.$$; sync f.tmp.$$; mv f.tmp.$$ f",
    "in place": "echo $1 >f",
    "anew": "rm -f f; echo $1 >f",
    "mktemp": 't=$(mktemp -p .); echo $1 >"$t"; mv "$t" f',
    "install": "echo $1 | install -m 640 /dev/stdin f",
    "sed": 'echo x >>f; sed -i -n "1s/.*/$1/p" f',
}


@pytest.mark.parametrize("way", SAVES)
def test_each_way_of_saving_is_visible_at_once(place, way):
    path = place / "f"
    for text in ("first", "the second"):
        assert path.exists() == (text != "first")  # the kernel caches the name
        subprocess.run(["sh", "-ec", SAVES[way], "sh", text], cwd=place, check=True)
        assert (path.stat().st_size, path.read_text()) == (len(text) + 1, text + "\n")
        assert listed(place) == ["f"]


def test_cached_names_follow_renames_and_removals(place):
    old, new = place / "old", place / "new"
    for path in (old, new):
        path.write_text(path.name)
        os.utime(path, (5, 5))
    assert old.stat().st_mtime == new.stat().st_mtime == 5
    st_ino = old.stat().st_ino
    old.rename(new)
    assert not old.exists()
    assert (new.read_text(), new.stat().st_ino) == ("old", st_ino)
    assert new.stat().st_mtime > 5
    new.unlink()
    assert not new.exists()
