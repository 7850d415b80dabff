"""`explain` asks Proxmox's real modules what is broken, and its commands repair that."""

import json
import os
import time

import pytest
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from pmxcfs.tools.system.perl import START_S_MAX
from pmxcfs.tools.system.volumes import ANSWER_S_MAX
from tests.support.login_shell import CTL

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

VM = "nodes/node1/qemu-server/100.conf"
CT = "nodes/node1/lxc/200.conf"
SET_UP = f"""
mkdir -p priv ha firewall nodes/node1/{{qemu-server,lxc}} /run/own/images/{{100,101,200,999}}
mkdir -p /run/nas /run/other/images/5 /run/lock/{{qemu-server,lxc}} /var/log/pve/tasks
printf 'dir: %s\\n\\tpath /run/%s\\n\\tcontent images,rootdir,backup\\n\\n' \\
    own own nas nas >storage.cfg
for id in 100 101 200 999; do truncate -s 1M /run/own/images/$id/vm-$id-disk-0.raw; done
truncate -s 1M /run/other/images/5/vm-5-disk-0.raw
for id in 100 101; do
    printf '%s\\n' 'boot: order=scsi0' 'memory: 512' "scsi0: own:$id/vm-$id-disk-0.raw,size=1M" \\
        "smbios1: uuid=00000000-0000-0000-0000-000000000$id" >nodes/node1/qemu-server/$id.conf
done
printf '%s\\n' 'rootfs: own:200/vm-200-disk-0.raw,size=1M' 'lxc.cgroup.devices.allow: a' >{CT}
printf 'vzdump: nightly\\n\\tschedule daily\\n\\tstorage nas\\n\\tvmid 100,555\\n' >jobs.cfg
printf 'vm: 101\\n\\tstate ignored\\n' >ha/resources.cfg
printf '[group web]\\nIN ACCEPT -p tcp -dport 80\\n' >firewall/cluster.fw
printf '[RULES]\\nGROUP web\\n' >firewall/100.fw
mkdir /run/healthy; cp --parents -r *.cfg ha firewall nodes /run/healthy
"""
ACCIDENTS = {
    "a lost storage": ("sed -i 1,4d storage.cfg", "100"),
    "the lost storage of a job": ("sed -i '5,$d' storage.cfg", "jobs.cfg:nightly"),
    "a mistyped path": ("sed -i s,/run/own,/run/other, storage.cfg", "100"),
    "a mistyped header": ("sed -i 's/dir: nas/dir nas/' storage.cfg", "storage.cfg"),
    "a mistyped storage": (f"sed -i s/own:/ownx:/ {VM}", "100"),
    "a mistyped volume": (f"sed -i s/disk-0/disk-9/ {VM}", "100"),
    "a mistyped value": (f"sed -i s/512/512MB/ {VM}", "100"),
    "an overwritten VM": (f"echo 'onboot: 1' >{VM}", "100"),
    "a copy of another VM": (f"cat nodes/node1/qemu-server/101.conf >{VM}", "100"),
    "an emptied container": (f": >{CT}", "200"),
    "a removed container": (f"rm {CT}", "200"),
    "the removed guest of a resource": ("rm nodes/node1/qemu-server/101.conf", "101"),
    "a lost security group": ("echo '[OPTIONS]' >firewall/cluster.fw", "firewall/100.fw"),
}
HANG = """
exec 3<>/dev/fuse; mkdir -p /run/nas/images
mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 nas /run/nas/images
setsid sleep 600 </dev/null >/dev/null 2>&1 & echo $! >/run/nas.pid
"""


@pytest.fixture(scope="module")
def run():
    lab = open_lab(f"pve-damage-{os.getpid()}", print)

    def run(script, status=0):
        lines = f"export PERL5LIB={os.environ['PVE_PERL_LIB']}; cd /etc/pve\n{script}"
        ended = lab.exec("node1", "bash", "-ec", lines, timeout_s=200)
        assert ended.exit_status == status, (ended.stdout + ended.stderr).decode()
        return ended.stdout.decode()

    try:
        lab.up(make_plan(lab.name, 1, None), is_owned=True)
        run(SET_UP)
        yield run
    finally:
        lab.down()


def test_a_healthy_host_only_gets_the_warning_of_proxmox(run):
    said = json.loads(run(f"{CTL} explain --json"))
    assert [each["code"] for each in said["notices"]] == ["file-warning"]
    assert "lxc.cgroup" in said["notices"][0]["details"][0]
    assert (said["damage"], said["unchecked"]) == ([], [])


@pytest.mark.parametrize("name", ACCIDENTS)
def test_the_first_printed_command_repairs_an_accident(run, name):
    accident, unit = ACCIDENTS[name]
    content = "find . -type f ! -name '.*' ! -name '*tmp*' | sort | xargs grep . | sort"
    before = run(content)
    run(accident)
    try:
        first, *_ = json.loads(run(f"{CTL} explain --json", status=1))["concerns"]
        assert unit.rpartition(":")[2] in first["sentence"]
        run(f"{CTL}{first['fix'].removeprefix('pmxcfs-ctl')} --yes")
        assert run(content) == before
    finally:
        run("cp -r /run/healthy/* .")


def test_a_lost_volume_is_reported_by_the_first_backup(run):
    run("mv /run/own/images/100 /run/aside")
    try:
        [damage] = json.loads(run(f"{CTL} backup --json"))["damage"]
        assert (damage["unit"], damage["reason"]) == ("100", "volume_missing")
        assert "vm-100-disk-0" in run(f"{CTL} status", status=1)
        assert "vzdump backup" in run(f"{CTL} explain", status=1)
    finally:
        run(f"mv /run/aside /run/own/images/100; {CTL} backup; {CTL} status")


def test_a_hung_storage_is_not_checked_and_hides_nothing(run):
    run(f"echo 'scsi1: nas:100/vm-100-disk-0.raw' >>{VM}; : >{CT}; {HANG}")
    began_s = time.monotonic()
    try:
        said = json.loads(run(f"{CTL} explain --json", status=1))
    finally:
        run("kill $(cat /run/nas.pid)")
    assert time.monotonic() - began_s < 2 * (ANSWER_S_MAX + START_S_MAX)
    assert [each["unit"] for each in said["damage"]] == ["200"]
    assert said["unchecked"] == ["the volumes in nas on node1"]
