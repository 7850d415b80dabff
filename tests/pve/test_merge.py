"""Proxmox's own commands run on both sides of a partition, and read the result of a merge."""

import json
import os
import re
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.faults.split_brain import ForcedQuorum
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

PREPARE = """
mkdir -p /run/lock/pve-manager /run/lock/qemu-server /run/lock/lxc /var/log/pve/tasks /run/s
mkdir -p priv/lock ha firewall nodes/node1/qemu-server nodes/node2/qemu-server
"""
BEFORE = """
for id in 100 101 102 103 104; do qm create $id --memory 64; done
for user in ann bob; do pveum user add $user@pve --password 'a long secret'; done
pveum group add ops; pveum pool add web; pveum pool add db
pvesm add dir old --path /run/s/old --content backup,iso,images,rootdir,snippets
ha-manager add vm:102 --state ignored --comment same
pveum acl modify /vms/104 --users ann@pve --roles PVEVMUser
"""
ON_THE_LOSER = """
qm set 100 --memory 8192
qm set 101 --description 'for the old guest'
pveum acl modify /vms/101 --users ann@pve --roles PVEVMAdmin
ha-manager set vm:102 --comment changed
pvesm add dir ours --path /run/s/ours --content iso,backup
pveum user add eve@pve --password 'a long secret' --groups ops
pveum user token add eve@pve script
pveum acl modify / --users bob@pve --roles PVEAuditor
pveum pool modify web --vms 103
qm create 110 --memory 32; pveum acl modify /vms/110 --groups ops --roles PVEVMUser
qm destroy 104
"""
ON_THE_WINNER = """
mv nodes/node1/qemu-server/10[01].conf nodes/node2/qemu-server
qm snapshot 100 safe
qm destroy 101; qm create 101 --memory 64
ha-manager remove vm:102; ha-manager add vm:103 --state ignored --comment same
pvesm add dir theirs --path /run/s/theirs --content images
pveum user add joe@pve --password 'a long secret' --groups ops
pveum user delete bob@pve
pveum pool modify db --vms 103
for turn in $(seq 200); do echo $turn >notes; done
"""
REPORT_STOPPED = """perl -I$PVE_PERL_LIB -MPVE::Cluster -e '
    for (1..120) {
        PVE::Cluster::broadcast_rrd("pve2.3-vm/$_", "0:a:stopped:0:" . time . ":U" x 10)
            for 100..104;
        sleep 1;
    }' </dev/null >/dev/null 2>&1 &
    until grep -q vm/104 /etc/pve/.rrd; do sleep 0.2; done
"""
READ = """perl -I$PVE_PERL_LIB -MJSON -MPVE::AccessControl -MPVE::Storage -MPVE::HA::Config \
-MPVE::TokenConfig -MPVE::CLI::ha_manager -MPVE::QemuConfig -e '
    PVE::Cluster::cfs_update();
    $SIG{__WARN__} = sub { die @_ };
    my @files = qw(user.cfg storage.cfg ha/resources.cfg priv/shadow.cfg priv/token.cfg);
    my %read = map { $_ => PVE::Cluster::cfs_read_file($_) } @files;
    my $guests = PVE::Cluster::get_vmlist()->{ids};
    $read{$_} = PVE::QemuConfig->load_config($_, $guests->{$_}->{node}) for keys %$guests;
    print encode_json(\\%read)'
"""


@pytest.fixture
def lab():
    lab = open_lab(f"pve-merge-{os.getpid()}", print)
    try:
        lab.up(make_plan(lab.name, 2, None), is_owned=True)
        yield lab
    finally:
        lab.down()


def run(lab, node, script, status=0):
    """Run commands in /etc/pve, with Proxmox's programs as functions; return what they print."""
    lines = [f"PVE_PERL_LIB={os.environ['PVE_PERL_LIB']} PATH={Path(sys.executable).parent}:$PATH"]
    for name in ("qm", "pveum", "pvesm", "ha-manager"):
        module = f"PVE::CLI::{name.replace('-', '_')}"
        program = f"$0 = q({name}); {module}->run_cli_handler()"
        lines.append(f"{name}() {{ perl -I$PVE_PERL_LIB -M{module} -e '{program}' -- \"$@\"; }}")
    ended = lab.exec(node, "bash", "-ec", "\n".join([*lines, "cd /etc/pve", script]), timeout_s=300)
    assert ended.exit_status == status, (ended.stdout, ended.stderr)
    return ended.stdout.decode()


def test_unambiguous_changes_are_merged_and_none_reaches_the_wrong_resource(lab):
    for node in lab.plan.names:
        run(lab, node, PREPARE)
    run(lab, "node1", BEFORE)
    fault = ForcedQuorum((("node1",),))
    fault.split(lab)
    run(lab, "node1", ON_THE_LOSER)
    run(lab, "node2", ON_THE_WINNER)
    before = json.loads(run(lab, "node2", READ))
    fault.reconnect(lab)

    run(lab, "node1", REPORT_STOPPED)
    printed = run(lab, "node1", "pmxcfs-ctl merge --yes", status=1)
    print(printed)
    assert re.search(r"guest 100 [^[]*memory 64 -> 8192", printed)
    records_ids = "used-guest-ids" in run(lab, "node2", "find . -type f")  # since Proxmox VE 9.3
    assert f"\n{5 + records_ids} changes merged, 8 left for you: see " in printed
    after = json.loads(run(lab, "node2", READ))
    for unchanged in ("100", "101", "102", "103", "104", "ha/resources.cfg"):
        assert after[unchanged] == before[unchanged]
    assert after["110"]["memory"] == "32"
    assert after["storage.cfg"]["ids"].keys() == {"local", "old", "ours", "theirs"}
    users = after["user.cfg"]
    assert users["users"].keys() == {"root@pam", "ann@pve", "eve@pve", "joe@pve"}
    assert after["priv/shadow.cfg"]["users"].keys() == {"ann", "eve", "joe"}
    assert after["priv/token.cfg"].keys() == {"eve@pve!script"}
    assert users["groups"]["ops"]["users"].keys() == {"eve@pve", "joe@pve"}
    assert users["vms"] == {"103": "db"}
    assert not users["acl_root"].get("users")
    assert users["acl_root"]["children"]["vms"]["children"].keys() == {"104", "110"}

    run(lab, "node1", "pmxcfs-ctl merge --removals --yes", status=1)
    after = json.loads(run(lab, "node2", READ))
    assert "104" not in after
    assert after["user.cfg"]["acl_root"]["children"]["vms"]["children"].keys() == {"110"}
    merged = run(lab, "node2", "cat user.cfg")
    rewritten = run(lab, "node2", "pveum group add x; pveum group delete x; cat user.cfg")
    # Proxmox VE 9.3 ends each pool with its list of VNets, even if that is empty.
    empty_list = re.compile(r"(?m)^(pool(:[^:\n]*){4}:):$")
    ours, theirs = (sorted(empty_list.sub(r"\1", each).split()) for each in (merged, rewritten))
    assert ours == theirs
