"""Turns a lab file into a plan, the first contents of /etc/pve, and a scenario."""

import io
import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field, replace
from itertools import chain, cycle, islice
from pathlib import Path, PurePosixPath
from typing import Any, Self

from msgspec import structs

from pmxcfs.core.options import command_line as pmxcfs_command_line
from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.cluster.contents import Contents
from pmxcfs_lab.cluster.own_services import OwnService
from pmxcfs_lab.errors import LabError, did_you_mean
from pmxcfs_lab.faults import catalogue
from pmxcfs_lab.faults.clients import PortFault
from pmxcfs_lab.faults.fault import Fault, nodes_in, resolved
from pmxcfs_lab.faults.links import LinkFault
from pmxcfs_lab.faults.services import Hang, Kill, Stop
from pmxcfs_lab.labfile import model
from pmxcfs_lab.labfile.model import (
    CheckSpec,
    Copy,
    GuestsSpec,
    LabSpec,
    NodeSpec,
    RunSpec,
    ServiceSpec,
)
from pmxcfs_lab.labfile.reading import Document, Place
from pmxcfs_lab.node.host import shareable
from pmxcfs_lab.node.probe import NOT_REPLICATED
from pmxcfs_lab.plan import NodePlan, Options, Plan, make_plan, named_node, port_number
from pmxcfs_lab.provider import Capability, Provider
from pmxcfs_lab.runs.checks import FUNCTION, Check, load_function
from pmxcfs_lab.runs.scenario import Chaos, During, Scenario, require_no_repetition
from pmxcfs_lab.runs.traffic import EVERYDAY, Command, Traffic

FILE_BYTES_MAX, TREE_BYTES_MAX, NAME_BYTES_MAX = 1 << 20, 128 << 20, 255

GUEST_FOLDERS = {"qemu": "qemu-server", "lxc": "lxc"}
GUEST_TEXTS = {
    "qemu": "cores: 1\nmemory: 512\nname: vm{vmid}\nostype: l26\n",
    "lxc": "arch: amd64\nhostname: ct{vmid}\nmemory: 512\nostype: debian\n",
}
GUEST_PATH = re.compile(r"nodes/[^/]+/(?:qemu-server|lxc)/(\d+)\.conf")

FAULT_S_MIN = 0.1

CALM_END_S, RUN_S = 10.0, 60.0
"""By default, a run ends this long after its last fault. Without a timetable it lasts RUN_S."""


@dataclass(frozen=True, slots=True)
class LabFile:
    """A lab file whose keys and types are valid. Without arguments, it has only the defaults."""

    spec: LabSpec = field(default_factory=LabSpec)
    document: Document = field(default_factory=lambda: Document(Path()), compare=False)

    @classmethod
    def read(cls, path: str | os.PathLike[str] | None) -> Self:
        """Read and check a file; LabError with the line of its first mistake."""
        if path is None:
            return cls()
        document = Document(Path(path))
        spec: LabSpec = document.read(LabSpec)
        if spec.image and "/" in spec.image:
            with document.at("image"):
                layers = map(document.host_path, re.split(":(?!-)", spec.image))
                spec = structs.replace(spec, image=":".join(layers))
        for at, folder in enumerate(spec.mounts):
            with document.at("mounts", at):
                if ":" in folder or not shareable([folder]):
                    raise LabError(
                        f"{folder} cannot be shared: it is a system folder, or its path contains "
                        "a colon."
                    )
        file = cls(spec, document)
        plan = file.plan("lab")
        file.contents(plan)
        file.services(plan)
        if spec.run:
            file.scenario(plan)
        return file

    def options(self, **overrides: Any) -> Options:  # noqa: ANN401  # fields of `Options`
        """Return the file's options, with some of them replaced."""
        spec = self.spec
        corosync = structs.asdict(self.spec.corosync)
        own = {key: getattr(spec, key) for key in (*model.FLAGS, "image")}
        own |= {key: corosync.pop(key) for key in model.COROSYNC_OPTIONS}
        own["corosync"] = tuple(
            (
                f"{'quorum' if key in model.QUORUM_KEYS else 'totem'}.{key}",
                str(value if isinstance(value, str) else int(value)),
            )
            for key, value in corosync.items()
            if value is not None
        )
        with self.document.at("daemon"):
            own["daemon"] = daemon_options(_words(spec.daemon))
        with self.document.at(next(filter(own.get, ("root_disk", "bare")), "strict")):
            Options(**own)
        return Options(**own | overrides)

    def plan(
        self,
        lab: str,
        count: int | None = None,
        binaries: Mapping[str, str] | None = None,
        *,
        local: bool | None = None,
        options: Options | None = None,
    ) -> Plan:
        """Return the plan of the lab with this name. The other arguments override the file."""
        if isinstance(self.spec.nodes, int):
            nodes = make_plan(lab, self.spec.nodes if count is None else count).nodes
        else:
            nodes = self._nodes()
            if count not in (None, len(nodes)):
                raise LabError(f"{self.document.path} lists {len(nodes)} nodes, not {count}.")
        plan = Plan(
            lab, nodes, self.spec.local if local is None else local, options or self.options()
        )
        with self.document.at("corosync", "two_node"):
            if self.spec.corosync.two_node and (len(nodes) != 2 or plan.options.qdevice):
                raise LabError("corosync only applies two_node to two nodes without a qdevice.")
        paths = {plan.node(name).name: path for name, path in (binaries or {}).items()}
        return replace(
            plan,
            nodes=tuple(replace(node, binary=paths.get(node.name, node.binary)) for node in nodes),
        )

    def databases(self) -> dict[str, Path]:
        """Return the files that nodes start from."""
        return {str(node.name): Path(node.database) for node in self._listed() if node.database}

    def contents(self, plan: Plan) -> Contents:
        """Return the files, guests and folders that /etc/pve starts with."""
        found: dict[str, bytes | None] = {}
        vmids: dict[str, str] = {}
        size_bytes = 0
        for place, path, content in chain(self._files(), self._guests(plan)):
            with self.document.at(*place):
                size_bytes += len(content or b"")
                if plan.options.bare:
                    raise LabError("A bare lab has no /etc/pve to put files in.")
                if len(content or b"") > FILE_BYTES_MAX or size_bytes > TREE_BYTES_MAX:
                    raise LabError(
                        f"{path} exceeds the limit of 1 MiB per file, or 128 MiB in total."
                    )
                if guest := GUEST_PATH.fullmatch(path):
                    if guest[1] in vmids:
                        raise LabError(f"The VMID {guest[1]} is taken by {vmids[guest[1]]}.")
                    vmids[guest[1]] = path
                parents = dict.fromkeys(map(str, PurePosixPath(path).parents[:-1]))
                for name, value in {**parents, path: content}.items():
                    if found.setdefault(name, value) != value:
                        raise LabError(f"{name} is given twice, or as both a file and a folder.")
        return found

    def services(self, plan: Plan) -> list[OwnService]:
        """Return the user's own services."""
        found = []
        for name, given in self.spec.services.items():
            spec = ServiceSpec(given) if isinstance(given, str) else given
            with self.document.at("services", name):
                own_services.require_name(name)
                if not spec.command.strip():
                    raise LabError(f'The service "{name}" needs a command.')
            for variable in spec.environment:
                with self.document.at("services", name, "environment", variable):
                    own_services.require_variable(variable)
            with self.document.at("services", name, "directory"):
                folder = spec.directory or self.document.host_path(".")
                if ":" in folder or not Path(folder).is_dir():
                    raise LabError(f"{folder} is not a folder, or its path contains a colon.")
            with self.document.at("services", name, "on"):
                nodes = plan.select(spec.on)
            found.append(
                OwnService(
                    name,
                    spec.command,
                    folder,
                    spec.environment,
                    nodes,
                    spec.ready,
                    spec.ready_within_s,
                    spec.restart,
                )
            )
        return found

    def programs(self, plan: Plan) -> dict[str, list[str]]:
        """Return the names of the user's services by node."""
        services = self.services(plan)
        return {
            node: [each.name for each in services if node in (each.nodes or plan.names)]
            for node in plan.names
        }

    def checks(self, plan: Plan) -> tuple[Check, ...]:
        """Return the user's own invariants."""
        found = []
        for name, given in (self.spec.run or RunSpec()).checks.items():
            spec = CheckSpec(given) if isinstance(given, str) else given
            with self.document.at("run", "checks", name, "on"):
                nodes = plan.select(spec.on)
            with self.document.at("run", "checks", name, "function"):
                if (spec.command is None) == (spec.function is None):
                    raise LabError(f'The check "{name}" needs either "command" or "function".')
                test = self._function(spec.function) if spec.function else spec.command or ""
                times = (spec.every_s, spec.within_s)
                found.append(
                    Check(name, test, nodes, spec.when, *times, self.document.host_path("."))
                )
        return tuple(found)

    def _function(self, text: str) -> Callable[..., object]:
        if not (match := FUNCTION.fullmatch(text)):
            raise LabError(f'"{text}" is not FILE.py:NAME.')
        return load_function(self.document.host_path(match[1]), match[2])

    def shared_folders(self, plan: Plan) -> tuple[str, ...]:
        """Return the host folders that the nodes need: mounts, and those of programs and checks."""
        folders = [service.directory for service in self.services(plan)]
        folders += [self.document.host_path(".")] if self._has_check_commands else []
        traffic = self._traffic(self.spec.run or RunSpec(), plan)
        folders += [kind.directory for kind in traffic if isinstance(kind, Command)]
        return (*self.spec.mounts, *shareable(dict.fromkeys(folders)))

    @property
    def _has_check_commands(self) -> bool:
        checks = (self.spec.run or RunSpec()).checks.values()
        return any(isinstance(each, str) or each.command for each in checks)

    def scenario(self, plan: Plan) -> Scenario:
        """Return the run that the file describes."""
        run = self.spec.run or RunSpec()
        timetable = tuple(self._during(at, run, plan) for at in range(len(run.faults)))
        kinds = [type(during.resolved()[2]) for during in timetable]
        faults: tuple[During, ...] | Chaos = timetable
        if run.chaos:
            with self.document.at("run", "chaos"):
                if timetable:
                    raise LabError('A run has either "faults" or "chaos", but not both.')
                faults = Chaos(**structs.asdict(run.chaos))
                kinds = [*map(catalogue.kind_named, run.chaos.kinds)] or [*catalogue.KINDS]
        ends_s = [during.at_s + during.for_s + CALM_END_S for during in timetable]
        return Scenario(
            run.name or self.document.path.stem,
            run.about,
            self._traffic(run, plan),
            faults,
            len(plan.nodes),
            max(ends_s, default=RUN_S) if run.seconds is None else run.seconds,
            run.invariants,
            disk=any(kind.needs_disk for kind in kinds),
            root_disk=any(kind.needs_root_disk for kind in kinds),
            checks=self.checks(plan),
        )

    def require_support(self, provider: Provider) -> None:
        """Raise LabError if the provider cannot share the file's folders."""
        place = "mounts" if self.spec.mounts else "services" if self.spec.services else "run"
        with self.document.at(place):
            shares = self.spec.mounts or self.spec.services or self._has_check_commands
            if shares and Capability.SHARED_FOLDERS not in provider.capabilities:
                raise LabError(f"The provider {provider.name} cannot share folders with its nodes.")

    def require_faults(self, plan: Plan, provider: Provider) -> None:
        """Raise LabError unless each fault of the run can take effect in the lab of `plan`."""

        def require_support(kind: type[Fault]) -> None:
            if reason := kind.why_unsupported(provider):
                raise LabError(reason)

        faults = self.scenario(plan).faults
        if isinstance(faults, Chaos):
            with self.document.at("run", "chaos", "kinds"):
                for name in faults.kinds:
                    require_support(catalogue.kind_named(name))
                faults.require_possible(plan)
            return
        spans = [during.resolved() for during in faults]
        for at, (_, _, fault) in enumerate(spans):
            with self.document.at("run", "faults", at, "fault"):
                require_support(type(fault))
                if reason := fault.why_impossible(plan):
                    raise LabError(f"The run cannot have {catalogue.to_words(fault)}: {reason}")
                require_no_repetition(spans[at], spans[:at])

    def _listed(self) -> Iterator[NodeSpec]:
        """Yield the nodes of the file's list, each with a name and a number."""
        for at, item in enumerate(() if isinstance(self.spec.nodes, int) else self.spec.nodes, 1):
            node = NodeSpec(item) if isinstance(item, str) else item
            usual = re.fullmatch(r"node([1-9][0-9]?)", node.name or "")
            number = node.id or (int(usual[1]) if usual else at)
            yield structs.replace(
                node, id=number, name=f"node{number}" if node.name is None else node.name
            )

    def _nodes(self) -> tuple[NodePlan, ...]:
        nodes = []
        taken = set[str]()

        def take(what: str) -> None:
            if what.lower() in taken:
                raise LabError(f"The {what} is used twice.")
            taken.add(what.lower())

        for at, spec in enumerate(self._listed()):
            with self.document.at("nodes", at, "name"):
                node = named_node(spec.id or 0, str(spec.name))
                take(f"name {node.name}")
                take(f"node number {node.node_id}")
            with self.document.at("nodes", at, "binary"):
                if spec.binary and not shutil.which(spec.binary):
                    raise LabError(f"{spec.binary} is not executable.")
            with self.document.at("nodes", at, "daemon"):
                words = _words(spec.daemon) if spec.binary else daemon_options(_words(spec.daemon))
            for port, outer in spec.ports.items():
                with self.document.at("nodes", at, "ports", port):
                    take(f"port {port_number(port)} of {node.name}")
                    if outer:
                        take(f"host port {outer}")
            ports = tuple(sorted((port_number(port), outer) for port, outer in spec.ports.items()))
            nodes.append(
                replace(node, binary=spec.binary, daemon=words, votes=spec.votes, ports=ports)
            )
        return tuple(sorted(nodes, key=lambda node: node.node_id))

    def _files(self) -> Iterator[tuple[Place, str, bytes | None]]:
        for name, given in self.spec.files.items():
            with self.document.at("files", name):
                path = _path_in_tree(name)
                content = _content_of(given)
                if name.endswith("/") and content:
                    raise LabError(f"{name} is a folder, so it cannot have a content.")
            yield ("files", name), path, None if name.endswith("/") else content

    def _guests(self, plan: Plan) -> Iterator[tuple[Place, str, bytes | None]]:
        given = self.spec.guests
        groups = GuestsSpec(given) if isinstance(given, int) else given
        vmid = 100
        total = 0
        for at, group in enumerate(groups if isinstance(groups, tuple) else [groups]):
            place: Place = ("guests", at) if isinstance(groups, tuple) else ("guests",)
            vmid = group.first_vmid or vmid
            total = total + group.count
            with self.document.at(*place, "on"):
                nodes = plan.select(group.on) or plan.names
            with self.document.at(*place):
                if total > model.GUESTS_MAX or vmid + group.count - 1 > model.VMID_MAX:
                    raise LabError(
                        f"The limits are {model.GUESTS_MAX} guests, and the VMID {model.VMID_MAX}."
                    )
            template = GUEST_TEXTS[group.type] if group.config is None else group.config
            for node in islice(cycle(nodes), group.count):
                text = template.replace("{vmid}", str(vmid)).replace("{node}", node)
                yield place, f"nodes/{node}/{GUEST_FOLDERS[group.type]}/{vmid}.conf", text.encode()
                vmid += 1

    def _during(self, at: int, run: RunSpec, plan: Plan) -> During:
        timed = run.faults[at]
        with self.document.at("run", "faults", at, "at_s"):
            if run.seconds is not None and timed.at_s + timed.for_s > run.seconds:
                end_s = timed.at_s + timed.for_s
                raise LabError(
                    f"This fault ends at {end_s:g} s, but the run ends at {run.seconds:g} s."
                )
        with self.document.at("run", "faults", at, "for_s"):
            if timed.for_s < FAULT_S_MIN:
                raise LabError(f"A fault must last at least {FAULT_S_MIN} s.")
        with self.document.at("run", "faults", at, "fault"):
            name, *words = timed.fault.split() or [""]
            if ".py:" in name:
                file, _, name = name.rpartition(":")
                name = f"{self.document.host_path(file)}:{name}"
            fault = resolved(catalogue.from_words(name, words), plan)
            plan.select(sorted(nodes_in(catalogue.to_json(fault))))
            if isinstance(fault, Kill | Stop | Hang) and fault.is_own:
                own = self.programs(plan)[fault.node]
                if fault.service not in own:
                    raise own_services.unknown_service(fault.service, fault.node, own)
            if isinstance(fault, LinkFault):
                fault.rules(plan)
            if isinstance(fault, PortFault) and (reason := fault.missing_port(plan)):
                raise LabError(reason, 'Give the node "ports", or the lab an "image".')
        return During(timed.at_s, timed.for_s, fault)

    def _traffic(self, run: RunSpec, plan: Plan) -> tuple[Traffic, ...]:
        if run.traffic is None and not run.checks:
            return tuple(
                kind for kind in EVERYDAY if set(map(plan.resolve, kind.on)) <= set(plan.names)
            )
        found: dict[str, Traffic] = {}
        for at, item in enumerate(run.traffic or ()):
            with self.document.at("run", "traffic", at, "on"):
                if isinstance(item, str):
                    kind = model.WORKLOADS[item]
                else:
                    kind = replace(model.WORKLOADS[type(item).__name__], **structs.asdict(item))
                plan.select(kind.on)
                if isinstance(kind, Command) and not kind.line.strip():
                    raise LabError("A command needs a line.", "Write {kind: command, line: ...}.")
                if isinstance(kind, Command) and not kind.directory:
                    kind = replace(kind, directory=self.document.host_path("."))
            if kind.title in found:  # two clients of one name would share their files
                kind = replace(kind, name=f"{kind.title}.{at + 1}")
            found[kind.title] = kind
        return tuple(found.values())


def daemon_options(words: Sequence[str]) -> tuple[str, ...]:
    """Validate the options that `up` passes on to pmxcfs, and return them."""
    parser = pmxcfs_command_line()
    said = io.StringIO()
    try:
        with redirect_stderr(said), redirect_stdout(said):
            options, unknown = parser.parse_known_args(words)
    except SystemExit as ended:
        error = LabError(said.getvalue().strip().rpartition("\n")[2])
        raise error from ended
    if unknown:
        advice = "To list the options, run `pmxcfs-lab up --help` and `pmxcfs --help`."
        guess = did_you_mean(unknown[0], re.findall(r"--[a-z-]+", parser.format_help()))
        raise LabError(f"Neither `up` nor pmxcfs has the option {unknown[0]}.{guess}", advice)
    if options.is_local:
        raise LabError(
            "The option -l cannot be passed to pmxcfs: local mode needs a node without corosync, "
            "but the lab would still start corosync.",
            "Use `up --local`.",
        )
    return tuple(words)


def _words(given: model.Arguments) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(given)) if isinstance(given, str) else given
    except ValueError as error:
        raise LabError(f"These options cannot be split into words: {error}.") from None


def _path_in_tree(name: str) -> str:
    path = PurePosixPath(name.removeprefix("/etc/pve/"))
    if path.is_absolute() or not path.parts or ".." in path.parts or not name.isprintable():
        raise LabError(f'"{name}" is not a path below /etc/pve.', "`mounts` shares other files.")
    if any(len(part.encode()) > NAME_BYTES_MAX for part in path.parts):
        raise LabError(f"A name can have at most {NAME_BYTES_MAX} bytes.")
    if path.parts[0] == "corosync.conf":
        raise LabError("The lab writes corosync.conf itself.", 'Its settings go under "corosync".')
    if path.parts[0] in NOT_REPLICATED:
        raise LabError(
            f"{path.parts[0]} is a link or a status file of pmxcfs.",
            "A node's files are in nodes/NAME.",
        )
    return str(path)


def _content_of(given: str | Copy) -> bytes:
    if isinstance(given, str):
        return given.encode()
    if not (Path(given.source).is_file() and os.access(given.source, os.R_OK)):
        raise LabError(f"{given.source} is not a readable file.")
    with Path(given.source).open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)
