"""The calls whose result depends on the version of the C daemon, in mixed clusters.

PMXCFS_OTHER may name the executable of a further daemon, such as another version of the C daemon
or an earlier release of ours. It then takes the place of our second node. The repeated rename
fails if 9.1.6 and a newer C daemon are both members: see docs/compatibility.md.
"""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from pmxcfs_lab.eventually import eventually

from tests.e2e.nodes import PYTHON

pytestmark = pytest.mark.needs("reference")

WITHIN_S = 20.0
REPEATED_S = 25
RENEWAL_S_MAX = 10.0
LISTING = "find . -type d | sort; find . -type f ! -name '.*' -exec md5sum {} + | sort"

RENEWER = """
import os, sys, time
os.makedirs(lock := "/etc/pve/priv/lock/renewed", exist_ok=True)
longest_s, until_s = 0, time.monotonic() + int(sys.argv[1])
while (began_s := time.monotonic()) < until_s:
    os.utime(lock)
    with open("/etc/pve/saved.tmp.1", "w") as file:
        file.write(str(began_s))
    os.rename(file.name, "/etc/pve/saved")
    longest_s = max(longest_s, time.monotonic() - began_s)
    with open("/etc/pve/saved") as file:
        os.fsync(file.fileno())
    time.sleep(0.01)
print(longest_s)
"""


class Mixed:
    """A cluster with our daemon on ``ours``, and the C daemon on ``theirs``."""

    def __init__(self, make_lab, ours, theirs):
        self.ours, self.theirs = ours, theirs
        binaries = {theirs: os.environ["PMXCFS_REFERENCE"]}
        if other := os.environ.get("PMXCFS_OTHER"):
            binaries["node2"] = other
        self.lab = make_lab(3, binaries=binaries)

    def run(self, node, script):
        return self.lab.run(node, "sh", "-ec", f"cd /etc/pve; {script}", timeout_s=120).decode()

    def agree(self):
        """Wait until all mounts show the same. The C daemon's database can have further rows."""

        def check():
            said = self.lab.exec(self.ours, "pmxcfs-ctl", "status", "--json").stdout
            status = json.loads(said)["status"]
            assert status["sync"]["mode"] == "synced"
            assert len({self.run(node, LISTING) for node in self.lab.plan.names}) == 1
            assert not status["kept_trees"]

        eventually(check, within_s=WITHIN_S)


@pytest.fixture(params=[("node1", "node3"), ("node3", "node1")], ids=["lowest", "highest"])
def mixed(request, make_lab):
    mixed = Mixed(make_lab, *request.param)
    yield mixed
    mixed.lab.down()


def test_the_trees_agree_after_each_call(mixed):
    mixed.run(mixed.theirs, "truncate -s 10 grown; truncate -s 20 second; mv second moved")
    mixed.agree()
    mixed.run(mixed.theirs, "mkdir -p nodes/a/lxc nodes/b/lxc; echo a >nodes/a/lxc/100.conf")
    mixed.run(mixed.theirs, "! mv -T nodes/a/lxc nodes/b/lxc")
    mixed.agree()
    mixed.run(mixed.theirs, "mkdir -p nodes/b/lxc; echo b >nodes/b/lxc/101.conf")
    mixed.run(mixed.ours, "! touch nodes/a/lxc/101.conf")
    mixed.agree()
    assert mixed.run(mixed.ours, "cat nodes/*/lxc/*") == "a\nb\n"


def test_a_script_that_repeats_a_failing_rename_delays_no_renewal_and_fails_no_fsync(mixed):
    mixed.run(mixed.theirs, "mkdir -p full/below")
    step = "mkdir d$((i += 1)); mv -T full d$i || echo kept >d$i/file || true; sleep 0.1"
    script = f"while [ $(date +%s) -lt {int(time.time()) + REPEATED_S} ]; do {step}; done"
    with ThreadPoolExecutor() as pool:
        repeating = pool.submit(mixed.run, mixed.theirs, script)
        longest_s = mixed.lab.run(mixed.ours, PYTHON, "-c", RENEWER, str(REPEATED_S), timeout_s=90)
        repeating.result()
    assert float(longest_s) < RENEWAL_S_MAX
    mixed.agree()
