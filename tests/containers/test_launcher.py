"""./pmxcfs-lab behaves in a container as it does natively."""

import json
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually

from tests.containers.users import UID, WITHIN_S, exists
from tests.support.bare import REPOSITORY
from tests.support.own_services import WEB, fetch

pytestmark = pytest.mark.needs("root", "fuse")

DOCKER_WITHOUT_TUN = """#!/bin/bash
exec docker "${@/#"/dev/net/tun"//dev/net/absent}"
"""

WHERE_ON_A_NEW_SYSTEM = """
mount --bind os-release /etc/os-release
mount -t tmpfs tmpfs /var/lib  # no packages, and no labs
lab/where.sh lab
"""


@pytest.mark.parametrize("publishes", [pytest.param(False, marks=pytest.mark.tier("ci")), True])
def test_files_streams_statuses_and_ports_pass_through(user, name, publishes):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1] if publishes else 0
    user.variables["PMXCFS_LAB_PUBLISH"] = str(port or "")
    (user.folder / "lab.yml").write_text(WEB.format(port=port))
    (user.folder / "note").write_text("hello")
    port = json.loads(user.run("pmxcfs-lab up -f lab.yml --json 2>../err"))["nodes"][0]["ports"][
        "8080"
    ]
    assert fetch(port, "note") == b"hello"
    assert user.run(f"ss -Hltn sport {port}").split()[3::5] == [f"127.0.0.1:{port}"]

    script = """sh -c 'cat >"$1"; printf "<%s>" "$2" "$WORD"; exit 7' sh "$PWD/new" 'a  *'"""
    assert user.attempt(f"echo in | WORD=b pmxcfs-lab exec 1 -- {script}") == (7, "<a  *><b>")
    assert (user.folder / "new").read_text() == "in\n"
    assert (user.folder / "new").stat().st_uid == UID

    status, output = user.attempt("pmxcfs-lab snapshot 1 ../lost.db")
    assert (status, "does not see ../lost.db" in output) == (1, True)
    user.run("mkdir ../other; cd ../other; pmxcfs-lab snapshot 1 copy.db; test -O copy.db")
    user.run("pmxcfs-lab down")
    assert not exists(name)


def test_nodes_have_the_programs_of_the_recipes_and_what_differs_from_a_host_is_said(user):
    user.run("pmxcfs-lab up -n 1")
    programs = "sh -c '${EDITOR:-editor} --version && less --version && curl --version'"
    assert "nano" in user.run(f"EDITOR='code --wait' pmxcfs-lab exec 1 -- {programs}")
    assert "add </dev/null" in user.run("echo unread | pmxcfs-lab exec 1 -- true")
    assert "inside the container" in user.run("pmxcfs-lab logs 1")

    user.run("pmxcfs-lab inventory >inventory.json")
    node = json.loads((user.folder / "inventory.json").read_text())["pmxcfs"]["hosts"]["node1"]
    ssh = f"{node['ansible_ssh_executable']} {node['ansible_ssh_args']}"
    assert user.run(f"{ssh} -o User=root node1 'uname -n'") == "node1"


def test_ctrl_c_reaches_a_command_on_a_node_and_a_terminal_is_passed_on(user):
    user.run("pmxcfs-lab up -n 1")
    script = """sh -c 'trap "touch /etc/pve/interrupted" INT; echo waiting; sleep 600'"""
    with user.start(f"exec pmxcfs-lab exec 1 -- {script}") as process:
        assert process.stdout.readline() == "waiting\n"
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(WITHIN_S) == 130
    user.run("script -qec 'pmxcfs-lab exec 1 -- test -t 0 -a -e /etc/pve/interrupted' /dev/null")


@pytest.mark.parametrize(
    ("send", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGKILL)]
)
def test_nothing_outlives_an_interrupted_with(user, name, send, number):
    command = """sh -c 'sh -c "echo \\$\\$; exec sleep 600"; true'"""
    with user.start(f"exec pmxcfs-lab with -n 1 -- {command} 2>../err") as process:
        grandchild = Path("/proc", str(int(process.stdout.readline())), "cwd")
        assert grandchild.samefile(user.folder)
        send(process.pid, number)
        assert process.wait(WITHIN_S) in (128 + number, -number)

    def all_is_gone():
        assert not exists(name)
        assert not grandchild.exists()

    eventually(all_is_gone, within_s=WITHIN_S, every_s=1)


def test_commands_that_start_together_share_a_container(user, name):
    user.run("pmxcfs-lab --lab a up -n 1 & pmxcfs-lab --lab b up -n 1; wait $!")
    user.run("pmxcfs-lab --lab a down")
    assert user.run("pmxcfs-lab list") == "b"
    user.run("LAB=b pmxcfs-lab down")
    assert not exists(name)


def test_a_port_that_is_not_published_and_a_replaced_folder_are_named(user):
    with socket.create_server(("127.0.0.1", 0)) as free:
        user.variables["PMXCFS_LAB_PUBLISH"] = str(free.getsockname()[1])
    (user.folder / "lab.yml").write_text(WEB.format(port=0))
    assert "was replaced" not in user.run("pmxcfs-lab up -n 1")
    status, output = user.attempt("pmxcfs-lab --lab web up -f lab.yml")
    assert (status, "would be unreachable" in output) == (1, True)
    user.run('mv "$PWD" ../old; mkdir "$PWD"')
    assert "was replaced" in user.run("pmxcfs-lab down")


def test_an_engine_that_does_not_answer_is_the_labs_own_failure(user):
    user.variables |= {
        "CONTAINER_ENGINE": "docker",
        "DOCKER_HOST": f"unix://{user.folder.parent}/none",
    }
    status, output = user.attempt("pmxcfs-lab exec 1 -- true")
    assert (status, "No container engine answers" in output) == (125, True)


def test_an_engine_without_tap_devices_only_lacks_the_switch(user):
    engine = user.folder.parent / "bin/engine"
    engine.write_text(DOCKER_WITHOUT_TUN)
    engine.chmod(0o755)
    user.variables["CONTAINER_ENGINE"] = str(engine)
    user.run("pmxcfs-lab up -n 1")
    status, output = user.attempt("pmxcfs-lab --lab other up -n 1 --switch")
    assert (status, "/dev/net/tun" in output) == (1, True)


@pytest.mark.parametrize(
    ("system", "engine", "place"),
    [("ubuntu", "docker", "container"), ("ubuntu", "false", "host"), ("debian", "docker", "host")],
)
def test_root_on_a_relative_of_debian_prefers_an_engine(tmp_path, system, engine, place):
    for folder in ("dependencies", "lab/container"):
        shutil.copytree(REPOSITORY / folder, tmp_path / folder)
    for script in ("where.sh", "fuse-device.sh"):
        shutil.copy(REPOSITORY / "lab" / script, tmp_path / "lab")
    (tmp_path / "os-release").write_text(f"ID={system}\n")
    answer = subprocess.check_output(
        ["unshare", "--mount", "sh", "-ec", WHERE_ON_A_NEW_SYSTEM],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "CONTAINER_ENGINE": engine},
        text=True,
    )
    assert answer.split()[0] == place
