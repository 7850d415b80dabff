"""Measures restore, undo and merge with many changed guests, and how long locks are held.

As root, or in the lab's runtime:

    .venv/bin/python -m bench.restore [GUESTS]
"""

import os
import subprocess
import sys
from pathlib import Path

from pmxcfs_lab import open_lab
from pmxcfs_lab.plan import make_plan

GUESTS = 10_000
LAB = Path(sys.executable).with_name("pmxcfs-lab")

ON_NODE = r"""
import os, subprocess, sys, threading, time
from pathlib import Path

ROOT = Path("/etc/pve")
GUESTS = ROOT / "nodes/node1/qemu-server"
ROLLBACK = "pmxcfs-ctl restore --rollback /run/before.db"
PLAN_MERGE = '''
from pathlib import Path
from pmxcfs.core.three_way.files import ThreeTrees
from pmxcfs.tools.offline.check import load_undamaged_tree as load
from pmxcfs.tools.merge.planning import plan_merge
base, kept, current = (load(Path('/run', x + '.db')) for x in ('before', 'after', 'before'))
assert plan_merge(ThreeTrees([base], kept, current))[0].changes
'''

def write(memory):
    for vmid in range(100, 100 + int(sys.argv[1])):
        temporary = GUESTS / f"{vmid}.conf.tmp.1"
        temporary.write_text(
            f"cores: 2\nmemory: {memory}\nname: vm{vmid}\nostype: l26\n"
            f"net0: virtio=BC:24:11:00:{vmid // 256:02X}:{vmid % 256:02X},bridge=vmbr0\n"
            f"scsi0: tank:vm-{vmid}-disk-0,size=32G\nsmbios1: uuid=0-{vmid}\n"
        )
        temporary.rename(GUESTS / f"{vmid}.conf")
    (ROOT / "storage.cfg").write_text(f"zfspool: tank\n\tpool tank\n\tbwlimit default={memory}\n")

def snapshot(name):
    command = f"sync /etc/pve; pmxcfs-db snapshot /var/lib/pve-cluster/config.db /run/{name}.db"
    subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL)

def measure(name, command):
    began_s, before = time.monotonic(), os.times()
    subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL)
    cpu_s = sum(os.times()[2:4]) - sum(before[2:4])
    print(f"{name:24}{time.monotonic() - began_s:6.1f} s, CPU {cpu_s:5.1f} s")

def watch_locks():
    since_s = {}
    while True:
        now_s = time.monotonic()
        held = {(each.name, each.inode()) for each in os.scandir(ROOT / "priv/lock")}
        since_s = {lock: since_s.get(lock, now_s) for lock in held}
        held_s.extend(now_s - each for each in since_s.values())
        time.sleep(0.02)

for directory in (GUESTS, ROOT / "priv/lock"):
    directory.mkdir(parents=True, exist_ok=True)
write(1024)
snapshot("before")
moment_s = time.time()
write(2048)
print(f"{'merely saving all':24}{time.time() - moment_s:6.1f} s")
snapshot("after")
read_mount = (
    "from pathlib import Path; from pmxcfs.tools.system.mount import Mount; "
    "Mount(Path('/etc/pve')).snapshot()"
)
read_both = f'pmxcfs-db check /run/before.db; {sys.executable} -c "{read_mount}"'
measure("reading both trees", read_both)
measure("the plan for one guest", "pmxcfs-ctl restore --dry-run /run/before.db 100")
measure("the plan for all", f"{ROLLBACK} --dry-run")
measure("the plan of an undo", f"pmxcfs-ctl undo --dry-run --since @{moment_s:.3f}")
measure("the plan of a merge", f'{sys.executable} -c "{PLAN_MERGE}"')
held_s = [0.0]
threading.Thread(target=watch_locks, daemon=True).start()
measure("the rollback of all", f"{ROLLBACK} --yes")
print(f"{'the longest lock':24}{max(held_s):6.1f} s")
"""


def main() -> None:
    """Print each time as soon as it is measured."""
    guests = sys.argv[1] if sys.argv[1:] else str(GUESTS)
    lab = open_lab(f"restore-{os.getpid()}", lambda text: None)
    try:
        lab.up(make_plan(lab.name, 1, local=True), is_owned=True)
        on_node = [sys.executable, "-u", "-c", ON_NODE, guests]
        subprocess.run([LAB, "--lab", lab.name, "exec", "node1", "--", *on_node], check=True)
    finally:
        lab.down()


if __name__ == "__main__":
    main()
