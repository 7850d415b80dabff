"""Modes and owners of all files that a daemon creates outside its mount."""

import grp
import os
import re
import time
from pathlib import Path

import pytest

from tests.support.daemon_tools import connect, proxy_of, shared_memory_of
from tests.support.polling import until

pytestmark = pytest.mark.tier("quick")

ROOT, GROUP = 0, grp.getgrnam("www-data").gr_gid

FOR_GOOD = {
    "state": (0o750, ROOT),
    "state/.pmxcfs.lockfile": (0o600, ROOT),
    "run/.pmxcfs.lockfile": (0o600, ROOT),
    "state/config.db": (0o600, ROOT),
    "state/history.db": (0o600, ROOT),
    "run": (0o750, GROUP),
    "run/cfs-restart-flag": (0o440, GROUP),
    "rrd/pve-vm-9.0": (0o750, ROOT),
    "rrd/pve-vm-9.0/100": (0o644, ROOT),
}
WHILE_IT_RUNS = FOR_GOOD | {
    "state/.pmxcfs.spool": (0o600, ROOT),
    "run/config.db-spool": (0o600, ROOT),
    "state/config.db-shm": (0o600, ROOT),
    "state/config.db-wal": (0o600, ROOT),
    "state/history.db-shm": (0o600, ROOT),
    "state/history.db-wal": (0o600, ROOT),
    "run/control.sock": (0o660, GROUP),
    "run/status.sock": (0o660, GROUP),
    "run.pid": (0o644, ROOT),
}


def created(directory, *ignored):
    """Return the mode and group of all entries below a directory. Root must own them all."""
    found = {}
    for parent, folders, files in os.walk(directory):
        folders[:] = [name for name in folders if Path(parent, name) not in ignored]
        for name in (*folders, *files):
            stat = Path(parent, name).lstat()
            assert stat.st_uid == ROOT
            path = re.sub(r"(?<=-spool)-\w+", "", str(Path(parent, name).relative_to(directory)))
            found[path] = (stat.st_mode & 0o7777, stat.st_gid)
    return found


@pytest.mark.parametrize("umask", [0o022, 0o000])
def test_created_files_are_not_writable_by_others_and_secrets_not_readable(new_daemon, umask):
    daemon = new_daemon()
    base = daemon.state_dir.parent
    daemon.rrd_dir.mkdir()
    before = os.umask(umask)
    try:
        daemon.start("-l", "--history=1")
    finally:
        os.umask(before)
    assert "\nUmask:\t0027\n" in Path(f"/proc/{daemon.pid}/status").read_text()
    client, key = connect(daemon), b"rrd/pve2.3-vm/100".ljust(256, b"\0")
    sample = b"1000:vm:running:0:%d:2:0.1:512:256:1000:10:1:2:3:4\0" % time.time()
    assert client.ask(4, key + sample) == (0, b"")
    until((daemon.rrd_dir / "pve-vm-9.0/100").exists)
    ours = (daemon.mountpoint, daemon.rrd_dir)
    assert created(base, daemon.mountpoint) == WHILE_IT_RUNS | _as_it_was(*ours, base=base)
    [memory] = shared_memory_of(proxy_of(daemon))
    others = [file for file in Path("/dev/shm", memory).iterdir() if file.stat().st_mode & 0o007]
    assert others == []
    client.close()
    assert daemon.stop() == 0
    assert created(base) == FOR_GOOD | _as_it_was(*ours, base=base)


def _as_it_was(*paths, base):
    """Return the directories that the test or the daemon's caller created, not the daemon."""
    return {
        str(path.relative_to(base)): (path.lstat().st_mode & 0o7777, path.lstat().st_gid)
        for path in paths
        if path.exists() and not path.is_mount()
    }
