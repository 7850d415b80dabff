"""A stale member (corosync pull request 828) blocks a cluster only temporarily.

The stale member (ghost) is real: its corosync is killed while joining the ring, after it has
announced its processes. That window is milliseconds long, so it may take several attempts.
"""

import re
import subprocess
import time
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service

from pmxcfs.daemon.replication.monitor import OWN_MESSAGE_S_MAX, SILENCE_S_MAX
from tests.e2e.nodes import PYTHON, SETTLES_WITHIN_S, end, run, wait_for_text, write
from tests.support.polling import until

GHOST = " 1 (10.97."
"""How corosync's tool shows a process of node 1."""

TRIES = 8
HAUNTED_WITHIN_S = 8.0
SLACK_S = 5.0
RECOVERED_WITHIN_S = SILENCE_S_MAX + 30.0

ASK = """
import errno, os, sys, time
began_s = time.monotonic()
try:
    os.close(os.open(sys.argv[1], os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    word = "done"
except OSError as error:
    word = errno.errorcode[error.errno]
print(word, time.monotonic() - began_s)
"""


def haunt(lab, nodes, folder):
    """Kill node 1 so that its daemon remains in the other nodes' group as a stale member."""
    preload, arm = folder / "ghost_maker.so", folder / "arm"
    source = str(Path(__file__).with_name("ghost_maker.c"))
    command = ["cc", "-shared", "-fPIC", "-o", str(preload), source, "-ldl", "-lpthread"]
    subprocess.run(command, check=True)
    for _ in range(TRIES):
        _start_doomed(lab, nodes["node1"], preload, arm)
        arm.touch()
        lab.reconnect()
        is_successful = _is_haunted(nodes["node2"], doomed=nodes["node1"])
        arm.unlink()
        if is_successful:
            return
    pytest.fail(f"no ghost within {TRIES} tries")


def _start_doomed(lab, node, preload, arm):
    """Start node 1 isolated. While the file `arm` exists, its corosync dies when rings merge."""
    lab.partition("1", "2,3", wait=False)
    end(lab, "node1")
    command = (
        f"GHOST_ARM={arm} LD_PRELOAD={preload} setsid corosync -f >/dev/null 2>&1 </dev/null &"
    )
    lab.exec("node1", "sh", "-c", command)

    def is_up():
        assert "Membership information" in node.run("corosync-quorumtool -s -i").stdout

    eventually(is_up, within_s=20)
    lab.start("node1", [Service.PMXCFS])

    def has_joined():
        assert node.run("corosync-cpgtool").stdout.count("10.97.") >= 2

    eventually(has_joined, within_s=20)


def _is_haunted(node, *, doomed):
    def has_ghost():
        # Until the doomed corosync has died, a process of node 1 may just be leaving or joining.
        has_died = doomed.run("pidof corosync").rc == 1
        in_group = GHOST in node.run("corosync-cpgtool").stdout
        ring = node.run("corosync-quorumtool -s -i").stdout
        return has_died and in_group and not re.search(r"10\.97\.\d+\.1\b", ring)

    try:
        return until(has_ghost, within_s=HAUNTED_WITHIN_S, every_s=0.5)
    except AssertionError:
        return False


@pytest.mark.tier("release")
def test_stale_member_blocks_callers_only_until_timeout(lab, nodes, mixture, tmp_path):
    """The C daemon waits for a stale member until its node returns, so mixed clusters may stall."""
    write(nodes["node2"], "before", "known to all")
    haunt(lab, nodes, tmp_path)
    answers = {}
    enough_s = time.monotonic() + 2 * SILENCE_S_MAX
    ours = {"node2", "node3"}.intersection(mixture.ours)
    while ours and time.monotonic() < enough_s:
        for asked in ours:
            name = f"asked-{len(answers)}"
            said = run(nodes[asked], "%s -c %s %s", PYTHON, ASK, f"/etc/pve/{name}")
            answers[name], took_s = said.split()
            assert float(took_s) < OWN_MESSAGE_S_MAX + SLACK_S
            assert answers[name] in ("done", "EBUSY", "EIO", "EACCES")
            assert nodes[asked].run("timeout 2 cat /etc/pve/before").stdout == "known to all"

    if not mixture.theirs:
        lab.wait(["node2", "node3"], within_s=RECOVERED_WITHIN_S)
        members = nodes["node2"].run("corosync-cpgtool").stdout
        assert GHOST in members, "corosync has forgotten the ghost by itself"
        write(nodes["node2"], "goes", "on")
        assert nodes["node3"].run("cat /etc/pve/goes").stdout == "on"
        lab.wait_for_log("2,3", "ignoring stale members")

    lab.start("node1")
    lab.wait(within_s=2 * SETTLES_WITHIN_S)
    lab.trees_are_equal()
    for name, word in answers.items():
        if word == "done":
            for node in nodes.values():
                wait_for_text(node, name, "")
