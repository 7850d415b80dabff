"""What `Lab` expects of every provider. PROVIDER=NAME selects the providers to check.

The tests of a provider share two nodes, and the last test removes them.
"""

import secrets
import subprocess
from contextlib import nullcontext
from dataclasses import replace

import pytest
from pmxcfs_lab import Active, LabWarning
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.host.record import lab_lock
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.network.links import CUT, Quality, Rule
from pmxcfs_lab.plan import TOKEN_MS, Options, make_plan
from pmxcfs_lab.provider import MOUNTS, Capability
from pmxcfs_lab.providers.registry import named
from pmxcfs_lab.remote_access import shell_argv

from tests.e2e.nodes import PROVIDER

NODES = ("node1", "node2")
KEPT = "/var/lib/corosync/kept"

KNOCK_S = 1.5 * PATIENCE
KNOCK = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 9), float(sys.argv[2]))
except (ConnectionRefusedError, TimeoutError) as error:
    print(isinstance(error, ConnectionRefusedError))
"""


def case(kind):
    marks = [pytest.mark.machines] if Capability.IMAGES in kind.capabilities else []
    return pytest.param(kind, id=kind.__name__, marks=marks)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return tmp_path_factory.mktemp("shared")


@pytest.fixture(scope="module", params=map(case, named(PROVIDER)))
def provider(request, shared):
    """A provider of running nodes. It is a new object, as in each command after `up`."""
    kind = request.param
    lab = open_lab(f"contract-{secrets.token_hex(4)}", print, kind.name)
    options = Options(token_ms=min(int(TOKEN_MS * PATIENCE), 60_000))
    if Capability.IMAGES in kind.capabilities:
        options = replace(options, image=lab.find_image("debian"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(MOUNTS, str(shared))
        try:
            lab.up(make_plan(lab.name, len(NODES), options=options), is_owned=True)
            assert type(lab.provider) is kind
            yield kind(lab.layout)
        finally:
            lab.down()


def make_nodes(provider):
    with lab_lock(provider.layout.run) as guard_fd:
        provider.make_nodes(provider.plan, guard_fd)


def reaches(provider, node, other):
    arguments = (provider.plan.address(other), str(KNOCK_S))
    return provider.run(node, provider.python, "-ISc", KNOCK, *arguments) == b"True\n"


def offers(provider, capability, use):
    """Return whether a provider has a capability. If it has not, it must refuse the use."""
    if capability not in provider.capabilities:
        with pytest.raises(LabError):
            use()
    return capability in provider.capabilities


def test_each_node_has_its_own_name_address_and_files(provider):
    assert provider.running() == NODES
    for node in NODES:
        provider.write(node, KEPT, node.encode())
    for node in NODES:
        said = provider.run(node, "sh", "-c", f"id -u; uname -n; cat {KEPT}").decode()
        assert said.split() == ["0", node, node]
        assert f" {provider.plan.address(node)}/24 " in provider.run(node, "ip", "addr").decode()


def test_a_node_has_a_default_route(provider):
    assert provider.run("node1", "ip", "-4", "route", "show", "default").startswith(b"default via ")


def test_arguments_and_streams_of_a_command_pass_unchanged(provider):
    words, data = ["a b", "'c'", '"$HOME"', "", "*", "d\ne"], bytes(range(256))
    done = provider.exec(
        "node1", "sh", "-c", 'cat; printf "<%s>" "$@" >&2', "sh", *words, stdin=data
    )
    assert (done.stdout, done.stderr.decode()) == (data, "".join(f"<{word}>" for word in words))


@pytest.mark.parametrize(("script", "status"), [("exit 255", 255), ("kill -9 $$", 137)])
def test_the_exit_status_is_that_of_a_shell(provider, script, status):
    assert provider.exec("node1", "sh", "-c", script).exit_status == status


def test_a_slow_command_times_out(provider):
    with pytest.raises(LabError, match="did not finish"):
        provider.exec("node1", "sleep", "3", timeout_s=0.5)


def test_another_process_can_run_the_labs_programs_on_a_node(provider):
    program = "import os, pmxcfs_lab.node.probe; print(os.uname().nodename)"
    argv = provider.enter_argv("node2", [provider.python, "-c", program])
    assert subprocess.check_output(argv, stdin=subprocess.DEVNULL).split() == [b"node2"]


def test_an_error_of_the_agent_is_raised(provider):
    with pytest.raises(LabError, match="unknown request"):
        provider.ask("node1", "dance")


def test_making_nodes_again_leaves_running_ones_alone(provider):
    before = provider.ask("node1", "states")
    assert before["pmxcfs"]["pid"]
    make_nodes(provider)
    assert provider.ask("node1", "states") == before


def test_logs_can_be_read_on_the_host(provider):
    logs = provider.logs("node1")
    assert "Corosync Cluster Engine" in logs["corosync"].read_text()
    assert logs["pmxcfs"].read_text()


def test_nodes_that_claim_shared_folders_see_them(provider, shared):
    provider.exec("node1", "touch", str(shared / provider.layout.lab))
    is_shared = (shared / provider.layout.lab).exists()
    assert is_shared == (Capability.SHARED_FOLDERS in provider.capabilities)


def test_the_files_of_a_node_are_shown_or_refused(provider):
    if offers(provider, Capability.NAMESPACES, lambda: provider.root_of("node2")):
        assert (provider.root_of("node2") / "etc/hostname").read_text() == "node2\n"


def test_ssh_answers_or_is_refused(provider):
    if offers(provider, Capability.SSH, lambda: provider.access("node1")):
        access = provider.access("node1")
        argv = shell_argv(open_lab(provider.layout.lab, print), "node1", ["hostname"])
        assert str(access.ssh_port) in argv
        assert subprocess.check_output(argv, stdin=subprocess.DEVNULL) == b"node1\n"


@pytest.fixture
def cluster(provider):
    lab = open_lab(provider.layout.lab, print)
    lab.wait()
    lab.mark_logs()
    return lab


def test_a_fault_lasts_for_its_block_and_only_new_log_lines_are_found(cluster):
    with cluster.fault("isolate", node=2):
        assert "lost quorum" in cluster.wait_for_log("1,2", "lost quorum")
    cluster.mark_logs()
    with pytest.raises(LabError, match="only lines from before"):
        cluster.wait_for_log(2, "lost quorum", within_s=0)
    assert all(row.quorate for row in cluster.statuses())


def test_a_damaged_database_is_recovered_from_a_peer_or_a_copy(cluster, tmp_path):
    cluster.write(2, "/etc/pve/note", "earlier")
    copy = cluster.snapshot(2, tmp_path / "copy.db")
    cluster.write(2, "/etc/pve/note", "later")
    cluster.fault("damaged_database", node=2, how="bad_page")
    assert not cluster.exec(2, "cat", "/etc/pve/note")
    cluster.recover(2)
    assert cluster.run(2, "cat", "/etc/pve/note") == b"later"
    cluster.recover("1,2", copy)
    assert cluster.run(2, "cat", "/etc/pve/note") == b"earlier"
    assert Active(cluster).faults() == []


def test_a_node_gets_a_simulated_disk_for_a_fault_or_that_is_refused(cluster):
    if offers(cluster.provider, Capability.DISKS, lambda: cluster.fault("disk_full", node=2)):
        write = ("sh", "-c", "echo text >/var/lib/pve-cluster/new")
        with cluster.fault("disk_full", node=2):
            assert not cluster.exec(2, *write)
        assert cluster.exec(2, *write)


def test_no_service_has_failed_and_a_missing_watchdog_is_mentioned(cluster):
    assert cluster.provider.failed_services("node1") == []
    has_watchdog = Capability.WATCHDOG in cluster.provider.capabilities
    with nullcontext() if has_watchdog else pytest.warns(LabWarning, match="no watchdog"):
        assert cluster.fenced() == {}


def test_a_link_is_cut_until_its_rule_is_removed(provider):
    rules = (Rule("node1", "node2", CUT),)
    provider.links().shape("cut", rules)
    assert provider.links().shapes() == {"cut": rules}
    assert not reaches(provider, *NODES)
    provider.links().shape("cut", ())
    assert reaches(provider, *NODES)


def test_a_link_is_delayed_or_the_kernel_has_no_netem(provider):
    links, too_late = provider.links(), Quality(delay_ms=1500 * KNOCK_S)
    if reason := links.lacks(too_late):
        assert "no netem" in reason
        assert provider.exec("node1", "sh", "-c", "tc qdisc add dev lo root netem").exit_status
        return
    links.shape("late", [Rule("node1", "node2", too_late)])
    assert not reaches(provider, *NODES)
    assert links.lapsed() == []
    links.shape("late", [Rule("node1", "node2", Quality(delay_ms=10.0))])
    assert reaches(provider, *NODES)
    links.shape("late", ())


def test_a_firewall_reload_ends_no_cut_or_is_noticed(provider):
    links = provider.links()
    links.shape("cut", [Rule("node1", "node2", CUT)])
    assert links.lapsed() == []
    if Capability.NAMESPACES in provider.capabilities:  # an image may lack nft
        network = provider.root_of("node2").with_name("ns") / "net"
        subprocess.run(["nsenter", f"--net={network}", "nft", "flush", "ruleset"], check=True)
        assert not reaches(provider, *NODES)
    else:
        provider.run("node2", "nft", "flush", "ruleset")
    assert links.lapsed() == (["node2"] if reaches(provider, *NODES) else [])
    links.shape("cut", ())
    assert links.lapsed() == []


def test_a_power_cycle_keeps_files_and_network_faults_or_is_refused(provider):
    if offers(provider, Capability.POWER, provider.power):
        provider.write("node2", KEPT, b"before the power cycle")
        provider.power().power_off("node2")
        assert provider.running() == ("node1",)
        provider.links().shape("cut", [Rule("node1", "node2", CUT)])
        provider.power().power_on("node2")
        assert provider.run("node2", "cat", KEPT) == b"before the power cycle"
        assert not reaches(provider, "node2", "node1")
        provider.links().shape("cut", ())
        assert reaches(provider, "node2", "node1")


def test_removing_one_node_keeps_its_data_or_is_refused(provider):
    if offers(provider, Capability.RESIZE, lambda: provider.remove_node("node2")):
        provider.write("node2", KEPT, b"before the removal")
        provider.remove_node("node2")
        assert provider.running() == ("node1",)
        make_nodes(provider)
        assert provider.run("node2", "cat", KEPT) == b"before the removal"
        assert provider.ask("node2", "states")["pmxcfs"]["pid"] is None


def test_removing_all_nodes_can_be_repeated(provider):
    provider.remove_nodes()
    provider.remove_nodes()
    assert provider.running() == ()
    with pytest.raises(LabError):
        provider.run("node1", "true")
