"""Proxmox's own programs read what move-node has written, and its daemon serves a backup."""

import os
import shlex

import pytest
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from tests.support.login_shell import CTL
from tests.support.node_files import WRITE_FILES

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

PARSE = """
use JSON; use PVE::Cluster; use PVE::Storage; use PVE::ReplicationConfig; use PVE::Jobs;
use PVE::VZDump::Common; use PVE::HA::Env::PVE2; use PVE::Mapping::PCI;
PVE::Cluster::cfs_update();
print to_json({%{PVE::Cluster::cfs_read_file($_)}}, {canonical => 1}), "\\n" for @ARGV;
"""
PARSED = {
    "storage.cfg": '"nodes":{"node1":1,"old-2":1}',
    "replication.cfg": '"source":"node1"',
    "jobs.cfg": '"node":"node1"',
    "vzdump.cron": '"node":"node1"',
    "ha/groups.cfg": '"node1:2"',
    "ha/rules.cfg": '"node1":{"priority":2}',
    "mapping/pci.cfg": "node=node1,",
}


@pytest.fixture(scope="module")
def run():
    lab = open_lab(f"pve-move-{os.getpid()}", print)

    def run(script):
        ended = lab.exec("node1", "sh", "-ec", script, timeout_s=200)
        assert ended.exit_status == 0, ended.stderr.decode()
        return ended.stdout.decode()

    try:
        lab.up(make_plan(lab.name, 1, None), is_owned=True)
        run(f"mkdir -p /run/old /run/lock /var/log/pve/tasks; {WRITE_FILES}")
        run(f"{CTL} move-node --rename --yes old node1")
        yield run
    finally:
        lab.down()


def perl(program, *words):
    return shlex.join(["perl", "-I", os.environ["PVE_PERL_LIB"], "-e", program, "--", *words])


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("qm config 100", "name: old"),
        ("pct config 101", "hostname: ct"),
        ("pvesm status --storage old", " active"),
    ],
)
def test_proxmox_finds_guests_and_storage_under_the_new_name(run, command, said):
    name, *words = command.split()
    assert said in run(perl(f"use PVE::CLI::{name}; PVE::CLI::{name}->run_cli_handler()", *words))


def test_proxmox_parses_each_reference_as_the_new_name(run):
    lines = run(perl(PARSE, *PARSED)).splitlines()
    for wanted, line in zip(PARSED.values(), lines, strict=True):
        assert wanted in line


@pytest.mark.needs("reference")
def test_the_c_daemon_serves_an_unpacked_backup(run):
    run(f"{CTL} backup /run/old; systemctl stop pve-cluster; rm /var/lib/pve-cluster/config.db*")
    run("tar xf /run/old/pmxcfs-* -C / var/lib/pve-cluster/config.db")
    run(f"{os.environ['PMXCFS_REFERENCE']} -l </dev/null >/dev/null 2>&1")
    assert "name: old" in run("cat /etc/pve/qemu-server/100.conf")
