"""The docker provider: nodes are the containers of lab/docker-compose.yml.

Compose starts them, and the Docker SDK finds and removes them. Requests to a node's agent go
through its socket in a folder that is shared with the host.
"""

import json
import os
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import wait_for_server
from pmxcfs_lab.host import ports
from pmxcfs_lab.host.processes import run_within
from pmxcfs_lab.host.record import Layout
from pmxcfs_lab.node.paths import BINDS
from pmxcfs_lab.plan import NodePlan, Options, Plan
from pmxcfs_lab.provider import (
    CHECKOUT,
    CHECKOUT_ADVICE,
    MOUNTS,
    Capability,
    ProgressCallback,
    Provider,
)

if TYPE_CHECKING:
    from docker import DockerClient

PRIVILEGED = "PMXCFS_LAB_PRIVILEGED"
"""The environment variable that enables docker-compose.privileged.yml."""

INSTALL = "To install and start Docker (Debian: docker.io, docker-compose), run `make engine`."
READY_WITHIN_S = 30.0
ANSWER_WITHIN_S = 10.0
WORK_WITHIN_S = 60.0
UP_WITHIN_S = 300.0
IMAGE_WITHIN_S = 1800.0

OVERLAP = "Pool overlaps"
"""Part of compose's error message when another network already uses the subnet."""


@contextmanager
def engine() -> Iterator["DockerClient"]:
    """Yield a client for the container engine at DOCKER_HOST or the default socket.

    Raises LabError if the engine rejects a request or times out.
    """
    import docker  # imported late, because it loads slowly
    import requests
    from docker.errors import DockerException

    try:
        found = docker.from_env(timeout=ANSWER_WITHIN_S)  # this queries the engine's version
        found.api.timeout = WORK_WITHIN_S
        yield found
    except (DockerException, requests.RequestException) as error:
        if any(isinstance(each, requests.Timeout) for each in (error, error.__context__)):
            hint = "`systemctl restart docker` may help."
            raise LabError("The container engine is not responding.", hint) from None
        raise LabError(f"A request to the container engine failed: {error}", INSTALL) from None


class Docker(Provider):
    """Nodes that are containers. Their network is visible on the host."""

    name = "docker"
    python = "/opt/pmxcfs/bin/python3"
    capabilities = frozenset({Capability.NAMES, Capability.PORTS, Capability.SHARED_FOLDERS})

    def __init__(self, layout: Layout, say: ProgressCallback = lambda _: None) -> None:
        super().__init__(layout, say)
        self._project = f"pmxcfs-lab-{layout.lab}"

    def assign_addresses(self, plan: Plan) -> AbstractContextManager[Plan]:
        # 10.97.0 is reserved for using compose without the lab.
        network = f"10.97.{1 + zlib.crc32(self.layout.lab.encode()) % 254}"
        return nullcontext(replace(plan, network=network, offset=0))

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        if os.geteuid() != 0:
            yield "root", "run this with sudo"
        if not (CHECKOUT / "docker-compose.yml").is_file():
            yield "lab/docker-compose.yml", CHECKOUT_ADVICE
        if not Path("/dev/fuse").is_char_device():
            yield "FUSE", "run `modprobe fuse`"
        try:
            with engine() as found:
                found.ping()
        except LabError as error:
            yield (
                f"a container engine ({str(error).removesuffix('.')})",
                error.hint.removesuffix("."),
            )
        if shutil.which("docker") is None:
            yield "the command docker", "run `make engine`"
        if _compose_command() is None:
            yield "docker compose", "run `apt-get install docker-compose`"

    def make_nodes(self, plan: Plan, guard_fd: int) -> None:
        self.say("preparing the nodes' container image (the first build takes minutes)")
        image = _build_image()
        services = {f"node{at}": self._service(plan, node) for at, node in enumerate(plan.nodes, 1)}
        override = self.layout.run / "compose.override.yml"
        override.write_text(json.dumps({"services": services}, indent=2))
        files = [CHECKOUT / "docker-compose.yml", override]
        if os.environ.get(PRIVILEGED):
            files.insert(1, CHECKOUT / "docker-compose.privileged.yml")
        self.say(f"creating {', '.join(plan.names)}")
        words = [word for file in files for word in ("--file", str(file))]
        words += ["--project-name", self._project, "up", "--detach", "--no-build", *services]
        _compose(words, {"IMAGE": image, "SUBNET": plan.network}, guard_fd)
        for name in plan.names:
            try:
                wait_for_server(name, partial(self.ask, name, "states"), READY_WITHIN_S)
            except LabError as error:
                with engine() as found:
                    said = found.containers.get(self._name(name)).logs(tail=5).decode()
                raise LabError(f"{name} did not start: {error}", said) from None
            self.run(
                name, "ip", "route", "replace", "default", "via", plan.gateway, "metric", "1000"
            )
            if plan.forwarded(name):
                with engine() as found:
                    pid = found.containers.get(self._name(name)).attrs["State"]["Pid"]
                enter = ["nsenter", f"--target={pid}", "--net"]
                ports.start_forwarder(self.layout, plan, name, enter, self.say)

    def remove_nodes(self) -> None:
        with engine() as found:
            for container in found.containers.list(all=True, filters=self._project_filter):
                container.remove(force=True, v=True)
            for network in found.networks.list(filters=self._project_filter):
                network.remove()

    def running(self) -> tuple[str, ...]:
        with engine() as found:
            containers = found.containers.list(filters=self._project_filter)
        return tuple(sorted(one.name.removeprefix(self._name("")) for one in containers))

    def enter_argv(self, node: str, argv: Sequence[str]) -> list[str]:
        terminal = ["--tty"] if sys.stdin.isatty() and sys.stdout.isatty() else []
        return ["docker", "exec", "--interactive", *terminal, self._name(node), *argv]

    @property
    def _project_filter(self) -> Mapping[str, str]:
        return {"label": f"com.docker.compose.project={self._project}"}

    def _name(self, node: str) -> str:
        return f"{self._project}-{node}"

    def _service(self, plan: Plan, node: NodePlan) -> dict[str, object]:
        """Return the settings that override a node's service definition in docker-compose.yml."""
        state = self.layout.make_node_state(node.name)
        shared = {path for path in os.environ.get(MOUNTS, "").split(":") if path}
        if node.binary is not None:
            shared.add(str(Path(node.binary).parent))
        volumes = [f"{state / folder}:{target}" for folder, target in BINDS.items()]
        return {
            "container_name": self._name(node.name),
            "hostname": node.name,
            "networks": {"ring": {"ipv4_address": plan.address(node.name), "aliases": [node.name]}},
            "environment": plan.settings(node),
            "volumes": [*volumes, *(f"{path}:{path}" for path in sorted(shared))],
        }


@cache
def _compose_command() -> tuple[str, ...] | None:
    """Return the compose command: the docker plugin, docker-compose, or None if neither exists."""
    if shutil.which("docker") is not None:
        plugin = subprocess.run(["docker", "compose", "version"], capture_output=True)
        if plugin.returncode == 0:
            return ("docker", "compose")
    return ("docker-compose",) if shutil.which("docker-compose") else None


def _compose(words: Sequence[str], environment: Mapping[str, str], guard_fd: int) -> None:
    """Run docker compose and wait for it to exit.

    The compose process inherits the lab's lock `guard_fd`, so that the lab stays locked if compose
    outlives this process.
    """
    done = run_within(
        UP_WITHIN_S,
        [*(_compose_command() or ()), *words],
        stdin=subprocess.DEVNULL,
        pass_fds=[guard_fd],
        capture_output=True,
        env={**os.environ, **environment},
    )
    if done.returncode != 0:
        shown = "\n".join(done.stderr.strip().splitlines()[-3:])
        advice = (
            "The lab's subnet is in use. Choose another lab name with LAB=name."
            if OVERLAP in done.stderr
            else ""
        )
        raise LabError(f"compose failed: {shown}", advice)


def _build_image() -> str:
    """Return the name of the container image for this checkout, building it if necessary."""
    done = run_within(
        IMAGE_WITHIN_S,
        [str(CHECKOUT / "build-image.sh")],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
    )
    if done.returncode != 0:
        raise LabError(
            "The nodes' container image could not be built.", "See the build output above."
        )
    return done.stdout.strip()
