"""A mixed cluster with the C daemon on node 2, and our daemon on the other nodes.

Needs the C daemon's executable: PMXCFS_REFERENCE=/path/to/its/pmxcfs. `make mixed` also runs most
of our other cluster tests in mixed clusters.
"""

import json
import os
import time

import pytest
from pmxcfs_lab.eventually import eventually

from tests.e2e.nodes import PYTHON, REPOSITORY, end, run, tell, wait_for_text
from tests.support.recorded import archives

pytestmark = pytest.mark.needs("reference")

OURS = ("node1", "node3")
THEIRS = "node2"

WITHIN_S = 60.0


@pytest.fixture(scope="module")
def lab(make_lab):
    return make_lab(3, binaries={THEIRS: os.environ["PMXCFS_REFERENCE"]})


@pytest.fixture(autouse=True)
def _ends_with_equal_trees(lab):
    yield
    lab.trees_are_equal()


def write_everything(node, tag):
    """Perform each kind of change once, in a separate directory."""
    top = f"/etc/pve/{tag}"
    run(node, "mkdir -p %s/deep/er && echo one > %s/deep/er/file", top, top)
    run(node, "echo two >> %s/deep/er/file && : > %s/empty", top, top)
    run(node, "head -c 300000 /dev/urandom > %s/big", top)
    run(node, "printf XYZ | dd of=%s/big bs=1 seek=100000 conv=notrunc status=none", top)
    run(node, "truncate -s 200000 %s/big", top)
    run(node, "echo new > %s/a.tmp && mv %s/a.tmp %s/a && echo newer > %s/b", top, top, top, top)
    run(node, "mv %s/b %s/a && touch -d @1600000000 %s/a", top, top, top)
    run(node, "mkdir %s/gone && rmdir %s/gone && rm %s/empty", top, top, top)


def test_metrics_end_up_in_equal_files_on_all_nodes(lab, nodes):
    for name in lab.plan.names:
        assert lab.exec(name, "mkdir", "-p", str(archives.BASE)).exit_status == 0
    now_s = int(time.time())
    for key, text in archives.values(now_s):
        tell(lab, THEIRS, "set", key, text)
    look = (
        "env",
        f"PYTHONPATH={REPOSITORY}",
        PYTHON,
        "-m",
        "tests.support.recorded.archives",
        str(now_s),
    )

    def check():
        theirs, *ours = [lab.exec(name, *look).stdout for name in (THEIRS, *OURS)]
        files = json.loads(theirs)
        assert sum(name.count("/") > 0 for name in files) == 14, "11 files, 3 nodes with storages"
        for text in ours:
            assert json.loads(text).keys() == files.keys()
            assert text == theirs

    eventually(check, within_s=WITHIN_S)


def test_our_writes_replicate_to_the_c_daemon(lab, nodes):
    write_everything(nodes["node1"], "from-ours")
    wait_for_text(nodes[THEIRS], "from-ours/a", "newer\n")
    wait_for_text(nodes[THEIRS], "from-ours/deep/er/file", "one\ntwo\n")


def test_c_daemon_writes_replicate_to_our_daemons(lab, nodes):
    write_everything(nodes[THEIRS], "from-theirs")
    for name in OURS:
        wait_for_text(nodes[name], "from-theirs/a", "newer\n")
        wait_for_text(nodes[name], "from-theirs/deep/er/file", "one\ntwo\n")


@pytest.mark.parametrize("restarted", [THEIRS, "node1"])
def test_restarted_daemon_catches_up_from_the_other_implementation(lab, nodes, restarted):
    end(lab, restarted)
    others = [name for name in lab.plan.names if name != restarted]
    lab.wait(others, within_s=WITHIN_S)
    for name in others:
        write_everything(nodes[name], f"without-{restarted}-by-{name}")
    lab.start(restarted)
    lab.wait(within_s=WITHIN_S)


def test_file_with_size_but_no_content_does_not_prevent_rejoin(lab, nodes):
    """A truncation on the C daemon's node creates the file.

    That daemon cannot copy it from ours.
    """
    run(nodes[THEIRS], "touch /etc/pve/hollow && truncate -s 10 /etc/pve/hollow")

    def has_their_size():
        sizes = {nodes[name].run("stat -c %s /etc/pve/hollow").stdout for name in (*OURS, THEIRS)}
        assert sizes in ({"0\n"}, {"10\n"})  # by the version of the C daemon
        lab.trees_are_equal()

    eventually(has_their_size, within_s=WITHIN_S)
    end(lab, THEIRS)
    run(nodes["node1"], "touch /etc/pve/meanwhile")
    lab.start(THEIRS)
    lab.wait(within_s=WITHIN_S)
    assert nodes[THEIRS].run("cat /etc/pve/hollow").rc == 0


def test_trees_agree_after_rolling_restart(lab, nodes):
    for name in lab.plan.names:
        end(lab, name)
        lab.start(name)
        lab.wait(within_s=WITHIN_S)
    write_everything(nodes[THEIRS], "afterwards-theirs")
    write_everything(nodes["node3"], "afterwards-ours")


def test_status_shows_responsive_members_and_those_it_cannot_query(lab, nodes):
    result = nodes["node1"].run(f"{PYTHON} -m pmxcfs.tools.ctl status --json")
    members = json.loads(result.stdout)["status"]["members"]
    assert {each["name"]: each["answers"] for each in members} == {
        "node1": True,
        "node2": None,
        "node3": True,
    }
    shown = nodes["node1"].run(f"{PYTHON} -m pmxcfs.tools.ctl status")
    assert (shown.rc, "no fault detected; cannot be queried" in shown.stdout) == (0, True)
