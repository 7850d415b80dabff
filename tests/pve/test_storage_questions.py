"""Restores ask Proxmox's real modules: over SSH, despite failures, and without a daemon."""

import os
import shutil
import time

import pytest
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from pmxcfs.tools.system.perl import START_S_MAX
from pmxcfs.tools.system.volumes import ANSWER_S_MAX
from tests.pve.ssh import CLIENT, SERVER
from tests.support.login_shell import CTL

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

VOLUME = "own:100/vm-100-disk-0.raw"
IMAGE = "/run/own/images/100/vm-100-disk-0.raw"
CREATE_IMAGE = f"mkdir -p /run/own/images/100; truncate -s 1M {IMAGE}"
STORAGES = """
mkdir -p /run/own priv nodes/node1/qemu-server nodes/node2/qemu-server
printf 'dir: %s\\n\\tpath /run/%s\\n\\tcontent images\\n\\n' own own nas nas >storage.cfg
"""
HANG = """
exec 3<>/dev/fuse; mkdir /run/nas/images
mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 nas /run/nas/images
setsid sleep 600 </dev/null >/dev/null 2>&1 & echo $! >/run/nas.pid
"""
"""Mounts a file system whose server never answers, where no timeout of Proxmox VE applies."""

RESTORE = f"{CTL} restore --dry-run /run/backup.db"
ONE_NODE_S_MAX = ANSWER_S_MAX + START_S_MAX


@pytest.fixture
def start():
    lab = open_lab(f"pve-storages-{os.getpid()}", print)

    def run(node, script, status=0):
        lines = f"exec 2>&1; export PERL5LIB={os.environ['PVE_PERL_LIB']}; cd /etc/pve\n{script}"
        ended = lab.exec(node, "bash", "-ec", lines, timeout_s=200)
        assert ended.exit_status == status, ended.stdout.decode()
        return ended.stdout.decode()

    def start(nodes, owner, settings=""):
        """Back up a VM with a disk on its node's own storage, and remove its file."""
        lab.up(make_plan(lab.name, nodes, None), is_owned=True)
        guest = f"nodes/{owner}/qemu-server/100.conf"
        run("node1", f"{STORAGES}printf '{settings}scsi0: {VOLUME}\\n' >{guest}; sync {guest}")
        run("node1", "pmxcfs-db snapshot /var/lib/pve-cluster/config.db /run/backup.db")
        run(owner, f"mkdir -p /run/nas; {CREATE_IMAGE}; rm {guest}")
        return lab, run

    try:
        yield start
    finally:
        lab.down()


@pytest.mark.needs("sshd")
def test_a_local_storage_of_another_node_is_asked_over_ssh(start):
    lab, run = start(3, "node2")
    run("node1", CLIENT)
    run("node2", SERVER.format(sshd=shutil.which("sshd")))

    def verdict(status=0):
        began_s = time.monotonic()
        said = run("node1", f"{RESTORE} 100", status)
        print(f"{time.monotonic() - began_s:.0f} s", said)
        assert time.monotonic() - began_s < 3 * ONE_NODE_S_MAX
        return "absent" if "deleted" in said else "unknown" if "no answer" in said else "present"

    assert verdict() == "present"

    run("node2", f"rm {IMAGE}; {HANG}")
    assert verdict(status=1) == "absent", "one storage that hangs must not hide the others"
    run("node2", "kill $(cat /run/nas.pid); umount -l /run/nas/images")

    run("node2", "kill -STOP $(cat /run/sshd.pid)")
    assert verdict() == "unknown"
    assert "HostKeyAlias" not in run("node1", "ps -eo args | cut -c-200 | grep -v ^bash")

    lab.kill("node2")
    lab.wait(["node1", "node3"])
    assert verdict() == "unknown"


def test_a_whole_host_is_checked_while_its_daemon_is_down(start):
    _, run = start(1, "node1", "memory: 12x\\n")
    run("node1", f"cd /; rm {IMAGE}; systemctl stop pve-cluster")
    said = run("node1", f"{RESTORE} --last-node", status=1)
    print(said)
    assert "do not work afterwards: guest 100 (Proxmox VE cannot parse" in said
    assert f"volumes that were deleted: guest 100 ({VOLUME})" in said
    assert "Proxmox VE warns about guest 100 (line 1" in said
    assert "not checked" not in said
