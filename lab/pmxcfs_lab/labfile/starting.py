"""Starts a lab from a file, and writes the file of a running lab."""

import hashlib
import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import yaml
from msgspec import structs

from pmxcfs_lab.cluster import contents, own_services
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.labfile import model
from pmxcfs_lab.labfile.loading import LabFile
from pmxcfs_lab.labfile.model import Copy, CorosyncSpec, LabSpec, NodeSpec, ServiceSpec
from pmxcfs_lab.node.host import shareable
from pmxcfs_lab.plan import PORT_NAMES, NodePlan, Plan
from pmxcfs_lab.provider import MOUNTS
from pmxcfs_lab.providers.registry import DEFAULT

ORIGIN = "origin.json"


@dataclass(frozen=True, slots=True)
class Origin:
    """What a lab was started from, as far as its plan does not say."""

    spec: LabSpec = field(default_factory=LabSpec)  # with the image's name, and all mounts
    databases: dict[str, str] = field(default_factory=dict)
    digest: str | None = None  # of its first files


def origin_of(lab: Lab) -> Origin:
    """Return what `start` has stored, or the defaults for a lab that was started otherwise."""
    path = lab.folder / ORIGIN
    return msgspec.json.decode(path.read_bytes(), type=Origin) if path.exists() else Origin()


@contextmanager
def sharing(*folders: str) -> Iterator[None]:
    """Let the nodes that are created in this block see more folders of the host."""
    before = os.environ.get(MOUNTS, "")
    os.environ[MOUNTS] = ":".join([*folders, before])
    try:
        yield
    finally:
        os.environ[MOUNTS] = before


def start(
    lab: Lab,
    file: LabFile,
    plan: Plan,
    databases: Mapping[str, Path] | None = None,
    *,
    is_owned: bool = False,
    within_s: float = SETTLED_WITHIN_S,
    before_services: Callable[[], None] = lambda: None,
) -> None:
    """Create a lab with the contents of a file, or repair it. The plan's image may be a name.

    In a new lab, `before_services` is called before the user's services can change anything.
    """
    files = file.contents(plan)
    image = plan.options.image
    stored = origin_of(lab)
    digest = hashlib.sha256(msgspec.json.encode(files, order="sorted")).hexdigest()
    if files and stored.digest not in (None, digest):
        advice = "Remove it with `pmxcfs-lab down`, or choose another name with --lab."
        raise LabError(f'Lab "{lab.name}" already exists with other files or guests.', advice)
    if stored.digest and not set(file.spec.mounts) <= set(stored.spec.mounts):
        raise LabError(f'Lab "{lab.name}" already exists with other mounts.', "Run `down` first.")
    sources = {
        node: path
        for node, path in file.databases().items()
        if stored.databases.get(node) != str(path)
    }
    sources |= {plan.node(node).name: path for node, path in (databases or {}).items()}
    provider = lab.provider_for(plan.options)
    file.require_support(provider)
    services = file.services(plan)
    if services and stored.digest and services != own_services.stored(provider):
        raise LabError(f'Lab "{lab.name}" already exists with other services.', "Run `down` first.")
    folders = file.shared_folders(plan)
    # Resolve the image last: building it takes long, so other errors should come first.
    with file.document.at("image"):
        plan = replace(plan, options=replace(plan.options, image=lab.find_image(image)))
    with sharing(*folders, *stored.spec.mounts):
        lab.up(plan, sources, is_owned=is_owned, within_s=within_s)
        mounts = tuple(shareable(os.environ[MOUNTS].split(":")))
    if stored.digest is None:
        if files:
            for node in contents.holders(lab.provider):
                contents.write(lab.provider, node, files)
                lab.wait(within_s=within_s)
        image = plan.options.image if image and "/" in image else image
        spec = structs.replace(file.spec, image=image, mounts=mounts)
        origin = Origin(spec, {node: str(path) for node, path in sources.items()}, digest)
        new = lab.folder / f"{ORIGIN}.new"
        new.touch(mode=0o600)  # the files may be private
        new.write_bytes(msgspec.json.encode(origin))
        new.rename(lab.folder / ORIGIN)
        lab.mark_logs()
        before_services()
        own_services.install(lab.provider, services)


def describe(lab: Lab, folder: Path) -> dict[str, Any]:
    """Return the content of the file that starts a lab like this one, for a file in `folder`."""
    plan = lab.plan
    origin = origin_of(lab)
    folder = folder.resolve()
    options = plan.options
    port_names = {port: name for name, port in PORT_NAMES.items()}

    def relative(path: str) -> str:
        return str(Path(path).relative_to(folder)) if Path(path).is_relative_to(folder) else path

    def node_spec(at: int, node: NodePlan) -> str | NodeSpec:
        database = origin.databases.get(node.name)
        spec = NodeSpec(
            node.name,
            None if node.node_id == at else node.node_id,
            node.binary and relative(node.binary),
            shlex.join(node.daemon) or (),
            database and relative(database),
            node.votes,
            {port_names.get(port, str(port)): outer for port, outer in node.ports},
        )
        return node.name if spec == NodeSpec(node.name) else spec

    corosync = {key: getattr(options, key) for key in model.COROSYNC_OPTIONS}
    corosync |= {key.partition(".")[2]: value for key, value in options.corosync}
    try:
        settings = msgspec.convert(corosync, CorosyncSpec, strict=False)
    except msgspec.ValidationError as error:
        raise LabError(
            f"This lab's corosync settings cannot be expressed in a lab file: {error}."
        ) from None
    spec = structs.replace(
        origin.spec,
        provider=None if lab.provider.name == DEFAULT else lab.provider.name,
        image=origin.spec.image or options.image,
        nodes=tuple(node_spec(at, node) for at, node in enumerate(plan.nodes, 1)),
        daemon=shlex.join(options.daemon) or (),
        corosync=settings,
        local=plan.local,
        mounts=tuple(map(relative, origin.spec.mounts)),
        files={
            path: given if isinstance(given, str) else Copy(relative(given.source))
            for path, given in origin.spec.files.items()
        },
        services={
            each.name: ServiceSpec(
                each.command,
                each.nodes,
                relative(each.directory),
                dict(each.environment),
                each.ready,
                each.ready_within_s,
                each.restart,
            )
            for each in own_services.stored(lab.provider)
        },
        **{key: getattr(options, key) for key in model.FLAGS},
    )
    return dict(msgspec.to_builtins(spec))


class _Dumper(yaml.SafeDumper):
    """Writes text of several lines as a block, as a person would."""

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def to_yaml(content: Mapping[str, Any]) -> str:
    """Format the result of `describe`."""
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True)
