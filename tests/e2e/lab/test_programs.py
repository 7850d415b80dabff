"""The user's programs are a part of their nodes."""

import pytest
from pmxcfs_lab import LabError, wait_until

pytestmark = pytest.mark.needs("root", "fuse", "corosync")

TICKS = "setsid sleep 601 & while :; do echo tick; sleep 0.05; done"


@pytest.fixture(
    scope="module",
    params=[None, pytest.param("debian", marks=pytest.mark.machines)],
    ids=["nodes", "machines"],
)
def cluster(request, pmxcfs_clusters):
    lab = pmxcfs_clusters.make(nodes=2, image=request.param, services={"agent": TICKS})
    yield lab
    pmxcfs_clusters.remove(lab)


def sleepers(lab, node, seconds=601):
    """Return the states of the detached children."""
    lines = lab.run(node, "ps", "-eo", "state,args").decode().splitlines()
    return [line[0] for line in lines if line.endswith(f" sleep {seconds}") and "sh" not in line]


@pytest.mark.parametrize(("kind", "during"), [("kill", []), ("stop", []), ("hang", ["T"])])
def test_a_fault_reaches_all_processes_of_one_service_and_nothing_else(cluster, kind, during):
    daemons = cluster.services(2)
    with cluster.fault(kind, node=2, service="agent"):
        wait_until(lambda: sleepers(cluster, 2) == during, within_s=5)
        assert sleepers(cluster, 1) == ["S"]
    assert cluster.service(2, "agent").state == "up"
    wait_until(lambda: sleepers(cluster, 2) == ["S"], within_s=5)
    assert cluster.services(2) == daemons


def test_programs_die_and_return_with_their_node_unless_the_test_has_stopped_them(cluster):
    script = "cat /etc/pve/.version >/dev/null && echo mounted && exec sleep 602"
    with cluster.spawn(2, "sh", "-c", script, name="kept") as kept:
        stopped = cluster.spawn(2, "sleep", 603)
        stopped.stop()
        kept.wait_for_log("mounted")
        with cluster.fault("kill", node=2):
            assert sleepers(cluster, 2) == sleepers(cluster, 2, 602) == []
        kept.wait_for_log("mounted")
        assert cluster.programs() == {"node1": ["agent"], "node2": ["agent", "kept"]}
        assert kept.log == 2 * "mounted\n"
    assert not kept.is_running


def test_an_exit_is_unexpected_until_the_test_waits_for_it(cluster):
    process = cluster.spawn(
        1, "sh", "-c", "echo out; echo $WHY >&2; exit 7", environment={"WHY": 5}
    )
    [said] = wait_until(cluster.unexpected_exits)
    assert said.startswith('node1: "sh" exited with status 7. Its log ends with:\n')
    with pytest.raises(LabError, match="exited with status 7"):
        process.wait_for_log("never")
    done = process.wait()
    assert (done.exit_status, done.stdout, done.stderr) == (7, b"out\n", b"5\n")
    assert cluster.unexpected_exits() == []


def test_a_program_with_restart_starts_again(cluster):
    with cluster.spawn(1, "echo", "once", restart=True) as process:
        wait_until(lambda: process.log.count("once") > 1)
        cluster.wait()


def test_mistakes_are_named(cluster):
    for mistake, message in (
        (lambda: cluster.fault("kill", node=1, service="agnet"), 'Did you mean "agent"'),
        (lambda: cluster.kill(1, "pmxfs"), 'Did you mean "pmxcfs"'),
        (lambda: cluster.spawn(1, "./agent"), "(?s)It runs in /. .*--directory"),
        (lambda: cluster.fault("isolate", node="pve3"), "no pve3 in this lab. Its nodes are node1"),
        (lambda: cluster.spawn(1, "sleep 5"), 'node1 has no program "sleep 5"'),
        (lambda: cluster.spawn(1, "true", directory="/none"), "node1 has no folder /none"),
        (lambda: cluster.spawn(1, "true", name="agent"), "already has a service"),
        (lambda: cluster.spawn(1, "false", ready="false"), "exited with status 1"),
    ):
        with pytest.raises(LabError, match=message):
            mistake()


@pytest.mark.tier("release")
@pytest.mark.machines
def test_a_service_returns_when_its_machine_has_rebooted_by_itself(pmxcfs_clusters):
    lab = pmxcfs_clusters.make(nodes=1, image="debian", services={"agent": TICKS})
    process = lab.spawn(1, "sh", "-c", "echo started; exec sleep 602")
    process.wait_for_log("started")
    lab.run(1, "systemctl", "--no-block", "reboot")
    # systemd would wait 90 s for a command that enters the machine while it shuts down.
    wait_until(lambda: any("booted node1" in event for event in lab.events()))
    process.wait_for_log("started")
    wait_until(lambda: lab.programs() == {"node1": ["agent", "sh"]})
    lab.power_off(1)
    lab.boot(1)
    lab.wait()
    assert lab.programs() == {"node1": ["agent", "sh"]}
    assert lab.unexpected_exits() == []
    pmxcfs_clusters.remove(lab)


def test_a_power_failure_ends_a_program_without_a_signal_that_it_could_handle(pmxcfs_clusters):
    lab = pmxcfs_clusters.make(nodes=1, disk=True)
    script = "trap 'echo cleaned' TERM EXIT; echo started; sleep 602"
    process = lab.spawn(1, "sh", "-c", script)
    process.wait_for_log("started")
    with lab.fault("power_off", nodes=1):
        wait_until(lambda: not process.is_running, within_s=5)
    process.wait_for_log("started")
    assert "cleaned" not in process.log
    pmxcfs_clusters.remove(lab)


def test_healing_names_a_daemon_that_exits_at_once(pmxcfs_clusters, tmp_path):
    daemon = tmp_path / "daemon"
    daemon.write_text('#!/bin/sh\n[ -e /run/broken ] && echo no disk && exit 9\nexec pmxcfs "$@"\n')
    daemon.chmod(0o755)
    lab = pmxcfs_clusters.make(nodes=2, binaries={2: daemon})
    lab.fault("kill", node=2, service="pmxcfs")
    lab.run(2, "touch", "/run/broken")
    with pytest.raises(LabError, match=r"node2: pmxcfs exited 9\. Its log ends with: no disk"):
        lab.heal()
    pmxcfs_clusters.remove(lab)
