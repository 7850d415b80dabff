"""The parts of machines that need no root: units, the store of images, and access."""

import json
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from pmxcfs_lab import remote_access, repairing
from pmxcfs_lab.cli import app
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.services import OtherBinary
from pmxcfs_lab.host.ports import bind
from pmxcfs_lab.host.record import LabRecord, Layout
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node import boot, host, units
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.provider import Capability, Completed, Service
from pmxcfs_lab.providers.machines.images import building, own_package, store
from pmxcfs_lab.providers.registry import named
from typer.testing import CliRunner

from tests.unit.lab.fake_provider import PLAN, fake_lab

SHOWN = "MainPID={}\nControlPID=0\nExecMainCode={}\nExecMainStatus={}\nJob={}\n"
NEVER_STARTED = SHOWN.format(0, 0, 0, "")


@pytest.fixture
def layout(tmp_path):
    return Layout("lab", tmp_path / "run", tmp_path / "state")


@pytest.fixture
def paper(layout):
    lab = fake_lab(layout)
    lab.up(PLAN)
    return lab


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    """A unit directory, and a fake `systemctl` that reads pve-cluster's state from "shown"."""
    program = tmp_path / "systemctl"
    program.write_text(f'#!/bin/sh\ncd {tmp_path}; [ "$1" != show ] || cat corosync shown\n')
    program.chmod(0o755)
    (tmp_path / "corosync").write_text(f"{NEVER_STARTED}\n")
    (tmp_path / "shown").write_text(NEVER_STARTED)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(units, "FOLDER", tmp_path)
    return tmp_path


@pytest.fixture
def images(tmp_path, monkeypatch, layout):
    """An empty image store, whose builds only record their package lists."""

    def build(folder, recipe, log, say):
        (folder / "var/lib/dpkg").mkdir(parents=True)
        (folder / "var/lib/dpkg/status").write_text("Package: pmxcfs\nStatus: ok\nVersion: 7\n")
        if "broken" in recipe.packages:
            raise LabError("apt failed")

    monkeypatch.setattr(building, "build", build)
    monkeypatch.setattr(store, "ROOT", tmp_path / "images")
    monkeypatch.setattr(store, "IS_ROOT", True)
    monkeypatch.setattr(store, "existing_labs", lambda: ["lab"])
    monkeypatch.setattr(store, "Layout", lambda _: layout)
    return store.ROOT


@pytest.mark.parametrize(
    ("shown", "state"),
    [
        ((7, 0, 0, ""), {"pid": 7, "exit_status": None}),
        ((0, 1, 64, ""), {"pid": None, "exit_status": 64}),
        ((0, 2, 9, ""), {"pid": None, "exit_status": 137}),
        ((0, 2, 9, 12), {"pid": None, "exit_status": None}),  # the service is about to restart
    ],
)
def test_the_state_of_a_unit_is_reported_like_that_of_a_process(systemd, shown, state):
    (systemd / "shown").write_text(SHOWN.format(*shown))
    assert units.Units({}).states()["pmxcfs"] == state


def test_start_with_custom_options_overrides_the_unit_until_the_next_plain_start(systemd):
    services = units.Units({"OPTIONS": "--history 0"})
    services.start("pmxcfs", ["-l"], environment={"A": "5%"})
    unit = systemd / "pve-cluster.service"
    assert "env A=5%% pmxcfs -f --history 0 -l\n" in unit.read_text()
    services.start("pmxcfs")
    assert not unit.exists()


def test_a_killed_unit_is_not_restarted_until_the_lab_starts_it(systemd):
    with subprocess.Popen(["sleep", "60"]) as daemon:
        (systemd / "shown").write_text(SHOWN.format(daemon.pid, 0, 0, ""))
        units.Units({}).signal("pmxcfs", signal.SIGKILL)
        assert daemon.wait() == -signal.SIGKILL
    [drop_in] = systemd.glob("pve-cluster.service.d/*")
    assert "Restart=no" in drop_in.read_text()
    units.Units({}).start("pmxcfs")
    assert not drop_in.exists()


def test_forwarder_relays_data_and_eof_in_both_directions():
    with (
        socket.create_server(("127.0.0.1", 0)) as inner,
        socket.create_server(("127.0.0.1", 0)) as outer,
    ):
        ports = {inner.getsockname()[1]: outer.fileno()}
        argv = [sys.executable, "-c", f"import pmxcfs_lab.node.forward as it; it.serve({ports})"]
        with subprocess.Popen(argv, pass_fds=[outer.fileno()]) as forwarder, ExitStack() as stack:
            stack.callback(forwarder.kill)
            inner.settimeout(60)
            client = stack.enter_context(socket.create_connection(outer.getsockname(), 60))
            client.sendall(b"request")
            client.shutdown(socket.SHUT_WR)
            with inner.accept()[0] as server:
                assert server.recv(100, socket.MSG_WAITALL) == b"request"
                server.sendall(b"answer")
            assert [client.recv(100), client.recv(100)] == [b"answer", b""]


def test_a_machine_keeps_its_ports_unless_one_is_taken(layout):
    def ports():
        with ExitStack() as stack:
            bind(layout, "node1", {22: 0, 8006: 0}, stack, said.append)
        return json.loads(layout.ports("node1").read_text())

    said = []
    layout.node_state("node1").mkdir(parents=True)
    first = ports()
    with socket.create_server(("127.0.0.1", first["22"])):
        second = ports()
    assert (second["22"] != first["22"], second["8006"]) == (True, first["8006"])
    assert f"port {first['22']} is in use" in said[0]


def test_static_address_is_configured_only_for_ifupdown2():
    addresses = {"eth0": "10.97.0.2"}
    assert "static\n\taddress 10.97.0.2/24\n" in boot.interfaces(
        addresses, "10.97.0.253", is_ifupdown2=True
    )
    assert "iface eth0 inet manual\n" in boot.interfaces(
        addresses, "10.97.0.253", is_ifupdown2=False
    )


def test_system_folders_are_never_shared(tmp_path):
    paths = ["/tmp", "/usr/", "/", "", "/usr/bin/..", "/nonexistent", str(tmp_path)]
    assert host.shareable(paths) == [str(tmp_path)]


def test_debian_is_built_once_and_wins_over_a_folder(images, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "debian").mkdir()
    said = []
    first = store.find("debian", said.append)
    assert first.startswith(str(images))
    assert store.find("debian", said.append) == first
    assert said[-1].startswith('image "debian": pmxcfs 7, built 2')
    assert store.find("./debian", print) == str(tmp_path / "debian")


def test_an_unknown_image_is_refused_with_the_known_ones(images):
    with pytest.raises(LabError, match='no image or folder "ubuntu"') as caught:
        store.find("ubuntu", print)
    assert "one of these images: debian" in caught.value.hint


def test_a_failed_build_leaves_the_old_image_and_nothing_else(images):
    old = store.build("mine", building.Recipe(), print)
    with pytest.raises(LabError, match="apt failed"):
        store.build("mine", building.Recipe(packages=("broken",)), print)
    assert store.find("mine", print) == str(old)
    assert list(images.glob("*.image")) == [old]


def test_a_replaced_image_stays_while_a_lab_uses_it(images, layout):
    old = store.build("mine", building.Recipe(), print)
    plan = replace(PLAN, options=Options(image=str(old)))
    LabRecord(plan, "namespaces", is_complete=True).write(layout.record)
    assert store.build("mine", building.Recipe(), print) != old
    assert old.exists()
    layout.record.unlink()
    store.remove("mine", print)
    assert list(images.glob("*.image")) == []


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"release": "noble"}, "bookworm or trixie"),
        ({"sources": ("file:/srv",)}, "not an apt source"),
        ({"packages": ("/nonexistent.deb",)}, "no file"),
        ({"packages": ("a; b",)}, "neither the name of a package"),
    ],
)
def test_a_wrong_recipe_is_refused_before_the_build(given, words):
    with pytest.raises(LabError, match=words):
        building.Recipe(**given)


def test_the_inventory_of_light_nodes_needs_no_ssh_server(paper):
    hosts = json.loads(remote_access.inventory(paper))["pmxcfs"]["hosts"]
    assert list(hosts) == ["node1", "node2"]
    assert hosts["node2"]["ansible_ssh_executable"] == str(paper.folder / "ssh")


@pytest.mark.parametrize("method", ["power_off", "boot", "reboot", "access"])
def test_light_nodes_refuse_machine_only_methods(paper, method):
    with pytest.raises(LabError, match="Only nodes created with --image"):
        getattr(paper, method)("node1")


@pytest.mark.parametrize("words", [["df", "-h"], ["--", "df", "-h"]])
def test_ssh_passes_options_on_to_the_command(paper, monkeypatch, words):
    started = []
    monkeypatch.setattr("pmxcfs_lab.cli.machines.open_selected_lab", lambda _: paper)
    monkeypatch.setattr("os.execvp", lambda _, argv: started.append(argv))
    CliRunner().invoke(app, ["ssh", "2", *words])
    assert started == [["enter", "node2", "sh", "-c", "cd; df -h"]]


def test_node_number_is_accepted_for_a_node_name(paper):
    assert (
        paper.attach_argv("2", ["ls"]) == paper.attach_argv(2, ["ls"]) == ["enter", "node2", "ls"]
    )
    paper.kill("2", [Service.PMXCFS])
    assert paper.provider.asked[-1] == "SIGKILL node2 pmxcfs"


def test_a_corosync_that_exits_is_reported_at_once_with_its_reason(layout, tmp_path):
    log = tmp_path / "log"
    log.write_text("--- lab: starting\nold\n--- lab: starting\nparse error in config\n")
    lab = fake_lab(layout)
    lab.provider.exits.add("node2")
    lab.provider.logs = lambda _: {"corosync output": log}
    with pytest.raises(LabError, match=r"corosync exited 255\. Its log ends with: parse error"):
        lab.up(PLAN)


def test_a_variable_of_the_caller_does_not_choose_the_daemon():
    plan = make_plan("lab", 1)
    environment = {"BINARY": "/bin/false"} | plan.settings(plan.nodes[0])
    assert not environment["BINARY"]


@pytest.fixture
def staged(tmp_path):
    (tmp_path / own_package.HOME / "bin").mkdir(parents=True)
    own_package.integrate(tmp_path)
    return tmp_path


def test_an_image_from_the_wheel_has_the_units_and_launchers_of_the_package(staged):
    packaged = (Path(__file__).parents[3] / "packaging/systemd").iterdir()
    installed = filter(Path.is_file, (staged / "usr/lib/systemd").rglob("*"))
    assert {path.read_text() for path in installed} == {
        path.read_text().replace("@BINDIR@", "/usr/bin") for path in packaged
    }
    assert "wait_until_unpacked()" in (staged / "usr/bin/pmxcfs").read_text()


@pytest.mark.parametrize(("image", "command"), [("/image", "boot node2"), (None, "up")])
def test_request_to_a_stopped_node_suggests_how_to_start_it(layout, image, command):
    plan = replace(PLAN, options=Options(image=image))
    LabRecord(plan, "namespaces", is_complete=True).write(layout.record)
    with pytest.raises(LabError, match="node2 is not running") as caught:
        Lab(layout, [kind(layout) for kind in named("namespaces")]).start("node2")
    assert f"`pmxcfs-lab {command}`" in caught.value.hint


@pytest.mark.parametrize(
    ("words", "is_repaired"),
    [([], True), (["--within", "9"], True), (["-n", "3"], False), (["--history", "5"], False)],
)
def test_up_without_options_repairs_a_lab_with_its_existing_plan(
    layout, monkeypatch, words, is_repaired
):
    lab = fake_lab(layout)
    plan = make_plan("lab", 2, options=Options(token_ms=3000))
    lab.up(plan)
    lab.kill("node2")
    monkeypatch.setattr("pmxcfs_lab.cli.labs.open_selected_lab", lambda *_: lab)
    result = CliRunner().invoke(app, ["up", *words])
    assert (result.exit_code == 0) == (("node2", "pmxcfs") in lab.provider.serving) == is_repaired
    assert lab.plan == plan
    assert is_repaired or "`up` without options" in result.exception.hint


def test_a_binary_that_a_machine_does_not_see_is_refused_with_advice(paper):
    paper.provider.capabilities = {Capability.SHARED_FOLDERS}
    paper.exec = lambda *_: Completed(1, b"", b"")
    assert "PMXCFS_LAB_MOUNTS" in OtherBinary("node2", "/srv/pmxcfs").available(paper)


def test_a_machine_that_is_off_can_be_removed(layout, monkeypatch):
    monkeypatch.setattr("pmxcfs_lab.cluster.configuring.next_conf", lambda *_, removing: b"")
    monkeypatch.setattr("pmxcfs_lab.cluster.configuring.publish", lambda *_: None)
    lab = fake_lab(layout)
    lab.up(PLAN)
    lab.provider.asked.clear()
    lab.provider.capabilities = {Capability.RESIZE}
    lab.provider.running = lambda: ("node1",)
    lab.wait = lambda *_: None
    lab.provider.remove_node = lambda node: lab.provider.asked.append(f"remove {node}")
    lab.remove("2")
    assert [request for request in lab.provider.asked if "node2" in request] == ["remove node2"]
    assert lab.plan.names == ("node1",)


def test_a_cluster_is_not_reused_after_a_test_has_disabled_the_daemon(paper, tmp_path):
    def run_here(_node, *argv):
        script = argv[-1].replace("/etc/systemd", str(tmp_path))
        return Completed(0, subprocess.run(["sh", "-c", script], capture_output=True).stdout, b"")

    link = tmp_path / "system/multi-user.target.wants/pve-cluster.service"
    link.parent.mkdir(parents=True)
    link.symlink_to("../unit")
    paper.exec = run_here
    initial_state = repairing.snapshot_of(paper)
    assert repairing.snapshot_of(paper) == initial_state
    link.unlink()
    assert repairing.snapshot_of(paper) != initial_state


@pytest.mark.parametrize("regular", ["0.1.0~deb12", "0.2.0~~dev1+g0~~pure~deb12", "0.2.0~deb13"])
def test_every_regular_package_is_an_upgrade_for_an_image(staged, regular):
    own = (staged / "DEBIAN/control").read_text().split("Version: ")[1].split()[0]
    assert subprocess.call(["dpkg", "--compare-versions", own, "lt", regular]) == 0
