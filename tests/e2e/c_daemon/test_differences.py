"""Timeouts, ``fsync`` and the wait after a start, which docs/compatibility.md lists as differences.

Each test runs with both daemons. Where their results differ, ours is an error that changes nothing.
"""

import json

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.stalls import SlowSyncs
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service

from tests.e2e.nodes import PYTHON, end, stopped, wait_for_quorum
from tests.e2e.stock import NEEDS_C, lab_with

pytestmark = [pytest.mark.lab_has("namespaces"), *NEEDS_C]

OUTCOME = """
import errno, json, os, sys, threading, time
from pathlib import Path

def outcome(statement):
    try:
        exec(statement, globals())
        outcomes.append("ok")
    except OSError as error:
        outcomes.append(errno.errorcode[error.errno])

outcomes = []
if os.fork() == 0:  # a call that blocks cannot be killed
    os.chdir("/etc/pve")
    caller = threading.Thread(target=outcome, args=[sys.argv[1]])
    caller.start()
    caller.join(float(sys.argv[2]))
    print(json.dumps(outcomes[0] if outcomes else "blocked"), flush=True)
    os.close(1), os.close(2)
"""

FSYNC = "os.fsync(os.open('kept', os.O_RDONLY))"


@pytest.fixture(scope="module", params=["ours", "stock"])
def daemon(request):
    return request.param


@pytest.fixture
def lab(daemon, make_lab, pmxcfs_clusters):
    lab = lab_with(daemon, make_lab, 3)
    assert outcome(lab, "Path('kept').write_text('old')") == "ok"
    yield lab
    pmxcfs_clusters.remove(lab)


def outcome(lab, statement, within_s=35):
    return json.loads(lab.run("node1", PYTHON, "-c", OUTCOME, statement, str(within_s)))


def test_a_change_that_a_hung_member_blocks_is_refused_whole(lab, daemon):
    with stopped(lab, "node3"):
        lab.kill("node2", [Service.PMXCFS])
        result = outcome(lab, "time.sleep(1); os.mkdir('new')")
        assert result == {"ours": "EBUSY", "stock": "blocked"}[daemon]
        assert outcome(lab, "assert Path('kept').read_text() == 'old'") == "ok"
    eventually(lambda: outcome(lab, "os.mkdir('later')") == "ok", within_s=60)
    assert outcome(lab, "os.stat('new')") == {"ours": "ENOENT", "stock": "ok"}[daemon]


def test_fsync_only_succeeds_with_quorum(lab, daemon):
    assert outcome(lab, FSYNC) == "ok"
    for node in ("node2", "node3"):
        lab.kill(node)
    wait_for_quorum(lab, "node1", expected=False)
    assert outcome(lab, FSYNC) == {"ours": "EIO", "stock": "ok"}[daemon]


def test_fsync_does_not_succeed_before_the_disk_has_the_file(daemon, make_lab):
    lab = lab_with(daemon, make_lab, 1, local=True, options=Options(disk=True))
    assert outcome(lab, "Path('kept').write_text('old')") == "ok"
    Active(lab).inject(SlowSyncs("node1", 15))
    assert outcome(lab, "Path('kept').write_text('new')") == "ok"
    assert outcome(lab, FSYNC) == {"ours": "EIO", "stock": "ok"}[daemon]
    Active(lab).heal_all()
    eventually(lambda: outcome(lab, FSYNC) == "ok", within_s=60)
    assert outcome(lab, "assert Path('kept').read_text() == 'new'") == "ok"


def test_a_daemon_that_starts_without_the_others_is_briefly_read_only(lab, daemon):
    for node in lab.plan.names:
        end(lab, node, [Service.PMXCFS])
    lab.start("node1", [Service.PMXCFS])
    eventually(lambda: lab.exec("node1", "test", "-e", "/etc/pve/kept").exit_status == 0)
    result = outcome(lab, "time.sleep(2); os.mkdir('early')")
    assert result == {"ours": "EACCES", "stock": "ok"}[daemon]
    eventually(lambda: outcome(lab, "os.mkdir('later')") == "ok", within_s=30)
