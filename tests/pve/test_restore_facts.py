"""Restores of what Proxmox's own commands have made, with its real parsers and storage plugins."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from tests.pve.ssh import CLIENT, SERVER

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

VM = "/etc/pve/nodes/node1/qemu-server/100.conf"
CT = "/etc/pve/nodes/node1/lxc/200.conf"
FUNCTIONS = r"""
qm() { perl -MPVE::CLI::qm -e 'PVE::CLI::qm->run_cli_handler' -- "$@" 2>/dev/null; }
restore() { pmxcfs-ctl restore --yes "$@"; }
"""
RESET = rf"""
rm -rf /run/work/* /run/st {VM} {CT}; mkdir -p /run/st/images/{{100,200}}
mkdir -p /run/lock/{{qemu-server,lxc}} /var/log/pve/tasks /etc/pve/nodes/node1/{{qemu-server,lxc}}
printf 'dir: files\n\tpath /run/st\n\tcontent images,rootdir\n' >/etc/pve/storage.cfg
truncate -s 1M /run/st/images/100/vm-100-disk-0.raw /run/st/images/200/vm-200-disk-0.raw
printf 'cipassword: hash\nmemory: 64\nscsi0: files:100/vm-100-disk-0.raw\n' >{VM}
printf 'arch: amd64\nrootfs: files:200/vm-200-disk-0.raw\n' >{CT}
"""
BACK_UP = "sync /etc/pve; pmxcfs-db snapshot /var/lib/pve-cluster/config.db old.db"


def runner(lab):
    def run(script, status=0, node="node1"):
        start = (
            f"exec 2>&1; export PERL5LIB={os.environ['PVE_PERL_LIB']} "
            f"PATH={Path(sys.executable).parent}:$PATH; mkdir -p /run/work; cd /run/work"
        )
        ended = lab.exec(node, "bash", "-ec", f"{start}\n{FUNCTIONS}{script}", timeout_s=300)
        said = ended.stdout.decode()
        print(said)
        assert ended.exit_status == status, said
        return " ".join(said.split())

    return run


def started(name, nodes):
    lab = open_lab(f"pve-{name}-{os.getpid()}", print)
    try:
        lab.up(make_plan(lab.name, nodes, None), is_owned=True)
        yield runner(lab)
    finally:
        lab.down()


@pytest.fixture(scope="module")
def host():
    yield from started("facts", 1)


@pytest.fixture
def run(host):
    host(RESET)
    return host


@pytest.fixture
def cluster():
    yield from started("locks", 2)


def test_a_storage_is_asked_with_its_planned_definition(run):
    run(
        f"{BACK_UP}; printf '\\tcontent-dirs images=disks\\n' >>/etc/pve/storage.cfg; "
        "mv /run/st/images /run/st/disks"
    )
    assert "files:100/vm-100-disk-0.raw is not found" in run("restore old.db storage.cfg:files", 1)
    run("grep content-dirs /etc/pve/storage.cfg")
    run("mv /run/st/disks /run/st/images; restore old.db storage.cfg:files")


def test_an_option_stays_that_a_newer_disk_needs(run):
    """Proxmox's LVM plugin runs over a mock of the volume group."""
    run(rf"""cat >Lvm.pm <<'END'
INIT {{
    require PVE::Storage;
    no warnings;
    my $volume = {{ lv_type => '-', lv_state => '-', lv_size => 4096 }};
    *PVE::Storage::LVMPlugin::status = sub {{ (1, 1, 0, 1) }};
    my $groups = {{ vg => {{ 'vm-100-disk-1.qcow2' => $volume }} }};
    *PVE::Storage::LVMPlugin::lvm_list_volumes = sub {{ $groups }};
}}
1;
END
printf '\nlvm: san\n\tvgname vg\n\tcontent images\n' >>/etc/pve/storage.cfg; {BACK_UP}
printf '\tsnapshot-as-volume-chain 1\n' >>/etc/pve/storage.cfg
echo 'scsi1: san:vm-100-disk-1.qcow2' >>{VM}""")
    said = run("PERL5OPT='-I/run/work -MLvm' restore old.db storage.cfg:san", 1)
    assert "san:vm-100-disk-1.qcow2 loses format qcow2" in said
    run("grep snapshot-as-volume-chain /etc/pve/storage.cfg")


def test_what_proxmox_only_warns_about_returns_with_a_note(run):
    run(f"echo 'lxc.cgroup.devices.allow: a' >>{CT}; {BACK_UP}; cp {CT} ct; rm {CT}")
    assert "lxc.cgroup.devices.allow is deprecated" in run(f"restore old.db 200; cmp ct {CT}")
    run("(cat /etc/pve/storage.cfg; echo '  ') >storage.cfg.bak; echo >/etc/pve/storage.cfg")
    assert "warns" in run("restore storage.cfg.bak; grep files /etc/pve/storage.cfg")


@pytest.mark.parametrize("repair", ["restore old.db 200", f"pmxcfs-ctl undo --yes {CT}"])
def test_a_storage_that_never_existed_has_no_newer_disk(run, repair):
    run(f"{BACK_UP}; cp {CT} ct; sleep 2.5; sed -i 's/files:200.*/nosuch:subvol-200-disk-0/' {CT}")
    run(f"sync {CT}; sleep 0.5; {repair}; cmp ct {CT}")


def test_the_output_of_qm_config_keeps_the_password_and_the_snapshots(run):
    run(rf"printf 'parent: one\n\n[one]\nmemory: 32\nsnaptime: 1\n' >>{VM}; qm set 100 --cores 2")
    run("qm config 100 >copy; grep -F '**********' copy; qm set 100 --cores 3")
    run(f"restore copy 100; grep -x 'cipassword: hash' {VM}; grep -F '[one]' {VM}")
    run("qm config 100 | cmp - copy")
    run(f"rm {VM}; sync /etc/pve; sleep 0.5; restore copy 100; grep -x 'cipassword: hash' {VM}")


def test_reading_commands_create_no_directory(run):
    run(f"{BACK_UP}; rm -rf /etc/pve/nodes/node1 /etc/pve/virtual-guest; find /etc/pve >before")
    run("pmxcfs-ctl explain || true; pmxcfs-ctl backup /run/work || true")
    run("pmxcfs-ctl restore --dry-run old.db 100; find /etc/pve | cmp - before")


@pytest.mark.needs("sshd")
def test_a_guests_lock_is_taken_on_its_own_node(cluster):
    run, guest = cluster, "/etc/pve/nodes/node2/qemu-server/100.conf"
    run(f"mkdir -p /etc/pve/priv {Path(guest).parent}; echo 'cores: 1' >{guest}; {BACK_UP}")
    run(f"echo 'cores: 2' >{guest}")
    assert "SSH to node2 fails" in run("restore old.db 100", 1)

    run(f"cd /etc/pve{CLIENT}")
    run("cd /etc/pve" + SERVER.format(sshd=shutil.which("sshd")), node="node2")
    lock = "/run/lock/qemu-server/lock-100.conf"
    task = f"setsid flock -F {lock} sleep 200 </dev/null >/dev/null 2>&1 & echo $! >pid"
    run(f"mkdir -p {Path(lock).parent}; {task}", node="node2")
    assert f"holds the lock {lock} on node2" in run("restore old.db 100", 1)
    run(f"grep 'cores: 2' {guest}")

    run("kill $(cat pid)", node="node2")
    run(f"restore old.db 100; grep 'cores: 1' {guest}")
    run(f"flock -w 5 {lock} true; kill $(cat /run/sshd.pid)", node="node2")
