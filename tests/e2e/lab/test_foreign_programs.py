"""Programs that we did not write, as the system under test: Ansible's modules and cfs_lock_file.

These tests also pass with `--pmxcfs-binary` for the C daemon.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.pmxcfs(strict=True, folders=True), pytest.mark.lab_has("namespaces")]

ADD_LINE = """
use PVE::Cluster qw(cfs_lock_file cfs_read_file cfs_write_file);
my $keep = sub { $_[1] // "" };
PVE::Cluster::cfs_register_file("vzdump.cron", $keep, $keep);
cfs_lock_file("vzdump.cron", $ARGV[1], sub {
    cfs_write_file("vzdump.cron", cfs_read_file("vzdump.cron") . "$ARGV[0]\\n");
});
die $@ if $@;
"""
FILE = "/etc/pve/vzdump.cron"


@pytest.fixture
def lab(pmxcfs_cluster):
    return pmxcfs_cluster


@pytest.fixture
def ansible(pmxcfs_inventory, tmp_path):
    """Return a function that starts a module on a node."""

    def start(node, module, arguments):
        argv = [Path(sys.executable).with_name("ansible"), "-i", pmxcfs_inventory, f"node{node}"]
        environment = os.environ | {"LC_ALL": "C.UTF-8", "ANSIBLE_REMOTE_TEMP": str(tmp_path)}
        streams = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
        }
        argv += ["-m", module, "-a", arguments]
        return subprocess.Popen(argv, env=environment, text=True, **streams)

    return start


def output(process):
    return process.communicate()[0]


def lines(lab):
    lab.wait()
    return lab.run(3, "cat", FILE).decode().split()


@pytest.mark.tier("release")
def test_ansible_copy_is_refused_a_new_file_and_reports_a_change_as_failed(lab, ansible):
    assert "not permitted" in output(ansible(1, "copy", f"content=old dest={FILE}"))
    lab.write(1, FILE, "old")
    with lab.fault("call_uncertain", node=1, op="rename", path=FILE):
        assert "FAILED" in output(ansible(1, "copy", f"content=new dest={FILE}"))
    assert lines(lab) == ["new"]


@pytest.mark.tier("release")
def test_ansible_lineinfile_loses_the_line_of_another_node(lab, ansible):
    lab.write(1, FILE, "old\n")
    with lab.fault("call_held", node=1, op="rename", path=FILE) as held:
        slow = ansible(1, "lineinfile", f"line=ann path={FILE}")
        held.wait_for_call()
        assert "CHANGED" in output(ansible(2, "lineinfile", f"line=bob path={FILE}"))
    assert "CHANGED" in output(slow)
    assert lines(lab) == ["old", "ann"]


def add_line(line, timeout_s=10):
    return ("perl", f"-I{os.environ['PVE_PERL_LIB']}", "-e", ADD_LINE, line, timeout_s)


@pytest.mark.tier("release")
@pytest.mark.needs("perl")
def test_cfs_lock_file_excludes_others_and_recovers_from_a_dead_holder(lab):
    with lab.fault("call_held", node=1, op="rename", path=FILE) as held:
        holder = lab.spawn(1, *add_line("ann"))
        held.wait_for_call()
        assert b"got lock request timeout" in lab.exec(2, *add_line("bob", 2)).stderr
        holder.kill()
    with lab.fault("stale_lock", lock="file-vzdump_cron"):
        lab.run(2, *add_line("bob"))
    with lab.fault("call_uncertain", node=3, path=FILE):
        assert b"Input/output error" in lab.exec(3, *add_line("eve")).stderr
    lab.run_all(*add_line("all"))
    assert lines(lab) == ["bob", "eve", "all", "all", "all"]
