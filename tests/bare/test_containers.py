"""The compose file, typed from docs/lab-runtimes.md, with Docker and with Podman."""

import os
import shlex

import pytest

from tests.support.bare import CLONE, NESTED
from tests.support.pages import for_release, typed

pytestmark = pytest.mark.needs("root", "fuse")


def assert_replicates(until, on_node):
    """`on_node` is a command prefix with {} for the name of a node."""
    write = "mountpoint /etc/pve && echo hello >/etc/pve/greeting"
    until(f"{on_node.format('node1')} sh -c '{write}'")
    for node in ("node2", "node3"):
        until(f"{on_node.format(node)} grep -x hello /etc/pve/greeting")


def test_docker_compose_starts_a_cluster_on_the_hosts_engine(boot, release):
    machine = boot(engine="/var/run/docker.sock")
    machine.run("systemctl mask docker.service docker.socket containerd.service")
    client = "docker.io" if release == "bookworm" else "docker-cli"
    machine.run("apt-get update")
    machine.run(f"apt-get install --no-install-recommends {client} docker-compose")
    # Keep clear of a cluster that the host's user has started.
    machine.path(f"{CLONE}/lab/.env").write_text(
        f"COMPOSE_PROJECT_NAME=pmxcfs-bare-{os.getpid()}\nSUBNET=10.96.0\n"
    )
    machine.run("lab/build-image.sh")  # what the manual asks for if there is no registry
    start, look = (
        for_release(line, release) for line in typed("docs/lab-runtimes.md", "Docker")[0]
    )
    compose = "docker-compose" if release == "bookworm" else "docker compose"
    lab = f"{CLONE}/lab"
    try:
        machine.run(start)
        machine.until(f"script -qec {shlex.quote(look)} /dev/null", lab)  # it needs a terminal
        assert_replicates(lambda command: machine.until(command, lab), f"{compose} exec -T {{}}")
    finally:
        machine.run(f"{compose} down", lab)


def test_podman_runs_the_compose_file_as_root_and_rootless(machine):
    installation, session = typed("docs/lab-runtimes.md", "Podman")
    for command in installation:
        machine.run(command)
    machine.path("/etc/containers/containers.conf").write_text(NESTED)
    machine.run("CONTAINER_ENGINE=podman lab/base-image.sh")
    machine.run("lab/build-image.sh && podman save -q -o /var/tmp/image.tar pmxcfs-lab")
    machine.run(f"useradd -m user && git clone -q {CLONE} /home/user/pmxcfs")
    machine.run("chown -R user: /home/user && loginctl enable-linger user")
    machine.until("systemctl is-active user@1000")

    def as_user(command):
        login = "export XDG_RUNTIME_DIR=/run/user/1000 COMPOSE_HTTP_TIMEOUT=600; cd pmxcfs"
        script = shlex.quote(f"{login}; {command}")
        return f"runuser -l user -c {script}"

    machine.run(as_user("podman load -q -i /var/tmp/image.tar"))
    *setup, start, look = session
    for typist in (str, as_user):
        lines = [line.replace(" --user", "") if typist is str else line for line in setup]
        machine.run(typist("\n".join(["set -e", *lines, start])))

        def until(command, typist=typist, export=lines[-1]):
            machine.until(typist(f"{export}\ncd lab && {command}"))

        until(look)
        assert_replicates(until, "podman exec $(docker-compose ps -q {})")
        until("docker-compose down")
