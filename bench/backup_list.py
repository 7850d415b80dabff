"""Measures ``pmxcfs-ctl backup --list`` for a year of nightly backups with 100 guests. As root:

.venv/bin/python -m bench.backup_list
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

from pmxcfs.core.tree.operations import Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.backup import host_backups, host_files
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.offline.guests import add
from pmxcfs.tools.offline.snapshots import build

DAYS = 365
GUESTS = 100
FILE_BYTES = 1000


def make_backups(root: Path) -> None:
    """Back up a host whose guests have a configuration and a firewall. One file changes daily."""
    chance = Random(1)
    memdb = Memdb(Tree.new(), now_s=0)
    patterns = (b"nodes/pve/qemu-server/%d.conf", b"firewall/%d.fw")
    paths = [pattern % vmid for pattern in patterns for vmid in range(100, 100 + GUESTS)]
    for path in paths:
        add(memdb, path, chance.randbytes(FILE_BYTES // 2).hex().encode(), mtime=0)
    host_files.ROOT = root
    (root / "run").mkdir()
    for day in range(DAYS):
        memdb.apply(Write(chance.choice(paths), 0, b"#%d\n" % day), 1, day, day)
        (root / "config.db").unlink(missing_ok=True)
        build(memdb.tree, root / "config.db")
        host_backups.back_up(Settings(str(root), DAYS), root)


def main() -> None:
    """Print the times of three listings."""
    program = Path(sys.executable).with_name("pmxcfs-ctl")
    with tempfile.TemporaryDirectory() as root:
        make_backups(Path(root))
        for _ in range(3):
            start = os.times()
            listing = subprocess.check_output([program, "backup", "--list", root])
            end = os.times()
            cpu_s = end.children_user + end.children_system
            cpu_s -= start.children_user + start.children_system
            count = listing.count(b".tar.gz")
            print(f"{count} archives: {end.elapsed - start.elapsed:.1f} s, {cpu_s:.1f} s of CPU")


if __name__ == "__main__":
    main()
