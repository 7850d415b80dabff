"""Proxmox's own parsers read what restore and move-node make of the accident model's files."""

import json
import os
import subprocess

import pytest

from pmxcfs.core.pve.sections import seen_by_proxmox
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.moving import plan_move
from tests.support.accident_model import World
from tests.support.scenes.plans import applied, snapshot

pytestmark = pytest.mark.needs("perl")

PARSED = ("storage.cfg", "replication.cfg", "jobs.cfg", "ha/resources.cfg", "ha/rules.cfg")
COUNT_SECTIONS = """
use JSON; use PVE::Cluster; use PVE::Storage; use PVE::ReplicationConfig; use PVE::Jobs;
use PVE::HA::Env::PVE2;
for (@{decode_json(<STDIN>)}) {
    my ($path, $text) = @$_;
    local $SIG{__WARN__} = sub { print @_ if $text !~ /\\S\\ndir: iso/ };  # appended by a script
    my (undef, $file) = PVE::Cluster::cfs_file_version($path);
    print scalar(grep { $_ ne 'local' } keys %{$file->{parser}->($path, $text)->{ids}}), "\\n";
}
"""


def results(seed):
    world = World(seed)
    world.live_a_week()
    present = snapshot(world.files)
    for new in ("pve2", "new"):
        yield applied(present, plan_move(present, "pve", new, is_rename=new == "new").changes)[0]
    world.have_an_accident()
    present, backup = snapshot(world.files), snapshot(world.backup)
    yield applied(present, plan_rollback(present, backup, Observed("pve")).changes)[0]


def test_proxmox_reads_every_section_without_a_warning():
    plugin = "vendor: san\n\tportal san\n\n"  # which is not installed
    trees = [files for seed in range(30) for files in results(seed)]
    texts = sorted(
        {
            (path, files[path].replace(plugin, ""))
            for files in trees
            for path in PARSED
            if path in files
        }
    )
    perl = ["perl", "-I", os.environ["PVE_PERL_LIB"], "-e", COUNT_SECTIONS]
    ended = subprocess.run(perl, input=json.dumps(texts), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.split() == [str(len(seen_by_proxmox(x.encode()))) for _, x in texts]
