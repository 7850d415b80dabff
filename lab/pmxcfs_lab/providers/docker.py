"""The docker provider: nodes are the containers of lab/docker-compose.yml.

Compose starts them, and the Docker SDK finds and removes them. Requests to a node's agent go
through its socket in a folder that is shared with the host.

An engine may not see the host's files, as in a CI job that is a container itself. Such a lab is
"remote": its nodes have volumes, get copies of shared folders, and are reached by `docker exec`.
The lab of an ordinary user is remote too, since the nodes' files and sockets belong to root.
"""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import wait_for_server
from pmxcfs_lab.host import ports
from pmxcfs_lab.host.processes import run_within
from pmxcfs_lab.host.record import IS_ROOT, Layout
from pmxcfs_lab.node.host import shareable
from pmxcfs_lab.node.paths import BINDS
from pmxcfs_lab.plan import NodePlan, Options, Plan
from pmxcfs_lab.provider import (
    CHECKOUT,
    CHECKOUT_ADVICE,
    EXEC_WITHIN_S,
    MOUNTS,
    Capability,
    Completed,
    ProgressCallback,
    Provider,
    run_captured,
)
from pmxcfs_lab.providers import relay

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

REMOTE = "engine.remote"
"""The file that exists in the state folder of a remote lab."""

COMPOSE_ADVICE = {
    "Pool overlaps": "The lab's subnet is in use. Choose another lab name with LAB=name.",
    "/dev/fuse": "A lab needs FUSE: run `modprobe fuse` on the engine's host.",
}
"""What to do, by a part of compose's error message."""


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
    capabilities = frozenset(
        {Capability.CALLS, Capability.NAMES, Capability.PORTS, Capability.SHARED_FOLDERS}
    )

    def __init__(self, layout: Layout, say: ProgressCallback = lambda _: None) -> None:
        super().__init__(layout, say)
        self._project = f"pmxcfs-lab-{layout.lab}"

    def assign_addresses(self, plan: Plan) -> AbstractContextManager[Plan]:
        # 10.97.0 is reserved for using compose without the lab.
        network = f"10.97.{1 + zlib.crc32(self.layout.lab.encode()) % 254}"
        return nullcontext(replace(plan, network=network, offset=0))

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        if not (CHECKOUT / "docker-compose.yml").is_file():
            yield "lab/docker-compose.yml", CHECKOUT_ADVICE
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
        override = self.layout.run / "compose.override.yml"
        is_new = not self.layout.node_state(plan.names[0]).exists()
        if is_new and not (IS_ROOT and _engine_sees(self.layout.state, image)):
            (self.layout.state / REMOTE).touch()
        services = {f"node{at}": self._service(plan, node) for at, node in enumerate(plan.nodes, 1)}
        volumes = {_volume(node, folder): None for node in plan.nodes for folder in BINDS}
        content = {"services": services, "volumes": volumes if self._is_remote else {}}
        override.write_text(json.dumps(content, indent=2))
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
            if self._is_remote:
                self._copy_in(plan.node(name))
                tunnel = ["docker", "exec", "--interactive", self._name(name), self.python]
                ports.start_forwarder(
                    self.layout, plan, name, (), self.say, [*tunnel, "-ISc", relay.TUNNEL]
                )
            elif plan.forwarded(name):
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
            for volume in found.volumes.list(filters=self._project_filter):
                volume.remove()

    def running(self) -> tuple[str, ...]:
        with engine() as found:
            containers = found.containers.list(filters=self._project_filter)
        return tuple(sorted(one.name.removeprefix(self._name("")) for one in containers))

    def enter_argv(self, node: str, argv: Sequence[str]) -> list[str]:
        terminal = ["--tty"] if sys.stdin.isatty() and sys.stdout.isatty() else []
        return [
            "docker",
            "exec",
            "--interactive",
            *terminal,
            self._name(node),
            *self.gated(node, argv),
        ]

    def exec(
        self, node: str, *argv: str, stdin: bytes = b"", timeout_s: float = EXEC_WITHIN_S
    ) -> Completed:
        """Never ask for a terminal, even if the lab itself has one."""
        command = ["docker", "exec", "--interactive", self._name(node), *self.gated(node, argv)]
        return run_captured(command, node, argv, stdin, timeout_s)

    def send(self, node: str, socket: str, request: dict[str, Any], within_s: float) -> Any:  # noqa: ANN401
        if self._is_remote:
            return relay.send(self, node, socket, request, within_s)
        return super().send(node, socket, request, within_s)

    def logs(self, node: str) -> Mapping[str, Path]:
        """Copy a remote node's logs to the host. If it is gone, the earlier copies are returned."""
        if self._is_remote:
            for folder in ("log", "agent"):
                with suppress(LabError), engine() as found:
                    parts, _ = found.api.get_archive(self._name(node), BINDS[folder])
                    _unpack_logs(b"".join(parts), self.layout.node_state(node) / folder)
        return super().logs(node)

    @property
    def _is_remote(self) -> bool:
        return (self.layout.state / REMOTE).exists()

    def _copy_in(self, node: NodePlan) -> None:
        """Copy the shared folders and another daemon's executable to a remote node."""
        for path in (*shareable(_mounts()), *filter(None, [node.binary])):
            self.say(f"copying {path} to {node.name}; later changes are not shared")
            with tempfile.TemporaryFile() as file, engine() as found:
                with tarfile.open(fileobj=file, mode="w") as archive:
                    archive.add(Path(path).resolve(), path)
                file.seek(0)
                found.api.put_archive(self._name(node.name), "/", file)

    @property
    def _project_filter(self) -> Mapping[str, str]:
        return {"label": f"com.docker.compose.project={self._project}"}

    def _name(self, node: str) -> str:
        return f"{self._project}-{node}"

    def _service(self, plan: Plan, node: NodePlan) -> dict[str, object]:
        """Return the settings that override a node's service definition in docker-compose.yml."""
        state = self.layout.make_node_state(node.name)
        shared = _mounts()
        if node.binary is not None:
            shared.add(str(Path(node.binary).parent))
        if self._is_remote:
            volumes = [f"{_volume(node, folder)}:{target}" for folder, target in BINDS.items()]
        else:
            volumes = [f"{state / folder}:{target}" for folder, target in BINDS.items()]
            volumes += [f"{path}:{path}" for path in sorted(shared)]
        return {
            "container_name": self._name(node.name),
            "hostname": node.name,
            "networks": {"ring": {"ipv4_address": plan.address(node.name), "aliases": [node.name]}},
            "environment": plan.settings(node),
            "volumes": volumes,
        }


def _mounts() -> set[str]:
    return set(filter(None, os.environ.get(MOUNTS, "").split(":")))


def _volume(node: NodePlan, folder: str) -> str:
    return f"node{node.node_id}-{folder}"


def _engine_sees(folder: Path, image: str) -> bool:
    """Return whether the engine has the same folder at this path."""
    with tempfile.NamedTemporaryFile(dir=folder) as proof:
        mount = f"--mount=type=bind,source={proof.name},target=/proof"  # refused if it is missing
        argv = ["docker", "run", "--rm", "--network=none", mount, image, "test", "-f", "/proof"]
        return run_within(WORK_WITHIN_S, argv, capture_output=True).returncode == 0


def _unpack_logs(content: bytes, folder: Path) -> None:
    """Replace the logs in a folder with those in an archive of its counterpart on a node."""
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for member in archive:
            parts = Path(member.name).parts[1:]
            is_log = member.isfile() and member.name.endswith(".log") and ".." not in parts
            if is_log and (source := archive.extractfile(member)):
                path = folder.joinpath(*parts)
                path.parent.mkdir(parents=True, exist_ok=True)
                with tempfile.NamedTemporaryFile(dir=folder, delete=False) as new:
                    shutil.copyfileobj(source, new)
                Path(new.name).chmod(0o644)
                Path(new.name).rename(path)  # another command may be reading it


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
        advice = next((text for part, text in COMPOSE_ADVICE.items() if part in done.stderr), "")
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
