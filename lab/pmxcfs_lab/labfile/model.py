"""The keys of a lab file, with their types and the descriptions that editors show."""

import dataclasses
import operator
from functools import reduce
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

import msgspec
from msgspec import Meta, Struct, field

from pmxcfs_lab.faults.catalogue import CATALOGUE, FaultKind
from pmxcfs_lab.plan import HOST_NAME, LINKS_MAX, NODES_MAX, TOKEN_MS, is_strict_by_default
from pmxcfs_lab.providers.registry import NAMES
from pmxcfs_lab.runs import traffic
from pmxcfs_lab.runs.checks import When
from pmxcfs_lab.runs.validators.catalogue import BY_NAME

GUESTS_MAX = 20_000
VMID_MAX = 999_999_999

HostPath = Annotated[str, Meta(extra={"is_path": True})]
Seconds = Annotated[float, Meta(ge=0, le=1_000_000)]
Count = Annotated[int, Meta(ge=0, le=1_000_000)]
NodeNumber = Annotated[int, Meta(ge=1, le=NODES_MAX)]
GuestCount = Annotated[int, Meta(ge=0, le=GUESTS_MAX)]
Vmid = Annotated[int, Meta(ge=100, le=VMID_MAX)]
HostPort = Annotated[int, Meta(ge=0, le=65535)]
HostName = Annotated[str, Meta(extra_json_schema={"pattern": f"^{HOST_NAME}$"})]
Word = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$")]
SomeNodes = int | str | tuple[int | str, ...]
Arguments = str | tuple[str, ...]
Span = Annotated[tuple[Seconds, ...], Meta(min_length=2, max_length=2)]

FAULT_LINE = {"pattern": rf"^({'|'.join(CATALOGUE)}|\S+\.py:\w+)(\s|$)", "examples": [*CATALOGUE]}

WORKLOADS: dict[str, traffic.Traffic] = {
    "updates": traffic.Updates(),
    "deposits": traffic.deposits(),
    "big_files": traffic.big_files(),
    "reads": traffic.Reads(),
    "locks": traffic.Locks(),
    "turns": traffic.Turns(),
    "guests": traffic.Guests(),
    "claims": traffic.Claims(),
    "status": traffic.Status(),
    "asks": traffic.Asks(),
    "renewals": traffic.Renewals(),
    "command": traffic.Command("", every_s=0.5),
}
"""The kinds of traffic, each with its defaults."""

WORKLOAD_TYPES: dict[str, object] = {
    "on": SomeNodes,
    "name": Word,
    "directory": HostPath,
    "vmids": Annotated[tuple[Vmid, ...], Meta(min_length=1)],
    "names": Annotated[tuple[Word, ...], Meta(min_length=1)],
    **dict.fromkeys(("every_s", "hold_s"), Seconds),
    **dict.fromkeys(("files", "sync_one_in"), Annotated[int, Meta(ge=0, le=100)]),
    **dict.fromkeys(("lines", "held"), Annotated[int, Meta(ge=1, le=40_000)]),
    "era_s": Annotated[float, Meta(ge=0.1, le=1_000_000)],
}
"""The fields of workloads whose values are more limited than their Python types say."""


class Section(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A mapping in a lab file."""


def _workload(kind: str, usual: traffic.Traffic) -> type[Struct]:
    types = get_type_hints(type(usual)) | WORKLOAD_TYPES
    keys: list[Any] = [
        (key, types[key]) if key == "line" else (key, types[key], default)
        for key, default in dataclasses.asdict(usual).items()
    ]
    source = {"deposits": traffic.deposits, "big_files": traffic.big_files}.get(kind, usual)
    about = {"__doc__": str(source.__doc__).partition("\n")[0]}
    return msgspec.defstruct(
        kind, keys, bases=(Section,), namespace=about, tag_field="kind", tag=kind, kw_only=True
    )


if TYPE_CHECKING:
    ProviderName = str
    Invariant = str
    Workload = str | Section
else:
    ProviderName = Literal[NAMES]
    Invariant = Literal[tuple(BY_NAME)]
    Workload = reduce(
        operator.or_, map(_workload, WORKLOADS, WORKLOADS.values()), Literal[tuple(WORKLOADS)]
    )


class NodeSpec(Section, frozen=True):
    """One node."""

    name: Annotated[
        HostName | None,
        Meta(
            description=(
                'The node\'s host name: letters, digits and dashes. Default: "node" followed by '
                "its number."
            )
        ),
    ] = None
    id: Annotated[
        NodeNumber | None,
        Meta(
            description="The node's number and corosync node ID. Default: its position in the list."
        ),
    ] = None
    binary: Annotated[HostPath | None, Meta(description="Another pmxcfs executable.")] = None
    daemon: Annotated[
        Arguments,
        Meta(
            description="Options for this node's daemon. They are also passed to a custom binary."
        ),
    ] = ()
    database: Annotated[HostPath | None, Meta(description="A config.db to start from.")] = None
    votes: Annotated[int, Meta(description="Its votes.", ge=0, le=100)] = 1
    ports: Annotated[
        dict[str, HostPort],
        Meta(
            description=(
                "The host port on 127.0.0.1 for ssh, api or a port number. 0 chooses a free port."
            )
        ),
    ] = {}


class CorosyncSpec(Section, frozen=True):
    """The settings of corosync. For undescribed ones see corosync.conf(5) and votequorum(5)."""

    token_ms: Annotated[int, Meta(description="The token timeout.", ge=100, le=60_000)] = TOKEN_MS
    links: Annotated[int, Meta(description="The number of networks.", ge=1, le=LINKS_MAX)] = 1
    crypto: Annotated[bool, Meta(description="Encrypt and sign all messages.")] = False
    qdevice: Annotated[bool, Meta(description="Add a quorum device with one vote.")] = False
    cluster_name: Annotated[Word | None, Meta(description="Default: the lab's name.")] = None
    token_coefficient: Count | None = None
    token_retransmits_before_loss_const: Count | None = None
    consensus: Count | None = None
    join: Count | None = None
    link_mode: Literal["passive", "active", "rr"] | None = None
    two_node: bool | None = None
    wait_for_all: bool | None = None
    auto_tie_breaker: bool | None = None
    last_man_standing: bool | None = None
    last_man_standing_window: Count | None = None


COROSYNC_OPTIONS = ("token_ms", "links", "crypto", "qdevice")
QUORUM_KEYS = (
    "two_node",
    "wait_for_all",
    "auto_tie_breaker",
    "last_man_standing",
    "last_man_standing_window",
)
"""The keys that are fields of `Options`, and those of the section quorum. The rest is totem's."""


class Copy(Section, frozen=True):
    """The content of a file on the host."""

    source: HostPath = field(name="from")


class GuestsSpec(Section, frozen=True):
    """Generated guest configurations with consecutive VMIDs."""

    count: GuestCount = 1
    type: Literal["qemu", "lxc"] = "qemu"
    on: Annotated[
        SomeNodes,
        Meta(description="The nodes that own the guests, assigned round-robin. Default: all."),
    ] = ()
    first_vmid: Annotated[Vmid | None, Meta(description="Default: the next one.")] = None
    config: Annotated[str | None, Meta(description="Their text, with {vmid} and {node}.")] = None


class ServiceSpec(Section, frozen=True):
    """A program of yours that runs on the nodes."""

    command: Annotated[str, Meta(description="A shell command that stays in the foreground.")]
    on: Annotated[SomeNodes, Meta(description="Its nodes. Default: all.")] = ()
    directory: Annotated[
        HostPath | None,
        Meta(
            description=(
                "The host folder in which the command runs. Default: the folder of this file."
            )
        ),
    ] = None
    environment: Annotated[dict[str, str], Meta(description="Its variables.")] = {}
    ready: Annotated[
        str | None, Meta(description="A shell command that succeeds once the service is ready.")
    ] = None
    ready_within_s: Annotated[
        float, Meta(description="How long to wait until the service is ready.", ge=1, le=3600)
    ] = 30.0
    restart: Annotated[
        bool,
        Meta(description="Start it again a second after it exits. An exit is then no failure."),
    ] = False


class TimedFault(Section, frozen=True):
    """A fault in the timetable of a run."""

    at_s: Annotated[Seconds, Meta(description="When it begins.")]
    for_s: Annotated[Seconds, Meta(description="How long it lasts.")]
    fault: Annotated[
        str,
        Meta(
            description=(
                "A fault, such as: isolate node=3. Inside {}, quote a value that contains a comma."
            ),
            extra_json_schema=FAULT_LINE,
        ),
    ]


class ChaosSpec(Section, frozen=True):
    """Random faults, chosen by the seed."""

    kinds: tuple[FaultKind, ...] = ()
    lasts_s: Annotated[Span, Meta(description="The minimum and maximum duration of a fault.")] = (
        3.0,
        12.0,
    )
    pause_s: Annotated[Span, Meta(description="The minimum and maximum pause between faults.")] = (
        5.0,
        15.0,
    )
    restarts: Annotated[
        int, Meta(description="The number of daemon restarts during each fault.", ge=0, le=20)
    ] = 0


class CheckSpec(Section, frozen=True):
    """An invariant of yours. It needs either `command` or `function`."""

    command: Annotated[
        str | None,
        Meta(
            description=(
                "A shell command that runs on each node, in the folder of this file. It must exit "
                "with 0, or with 75 if it cannot tell now."
            )
        ),
    ] = None
    function: Annotated[
        str | None,
        Meta(description="FILE.py:NAME, which is called on the host as NAME(lab, node)."),
    ] = None
    on: Annotated[SomeNodes, Meta(description="Its nodes. Default: all.")] = ()
    when: Annotated[
        When,
        Meta(
            description=(
                "Check a node while it has quorum, always while /etc/pve is mounted, or only at "
                "the end. Each check also runs after the last fault."
            )
        ),
    ] = "quorate"
    every_s: Annotated[float, Meta(description="The pause between rounds.", ge=0.01, le=3600)] = 1.0
    within_s: Annotated[
        float,
        Meta(
            description="A command's time limit, and for `end` the time to become true.",
            ge=0.1,
            le=3600,
        ),
    ] = 10.0


class RunSpec(Section, frozen=True):
    """What `pmxcfs-lab run -f` does in this lab."""

    name: Annotated[str, Meta(description="The report's title. Default: the file's name.")] = ""
    about: Annotated[str, Meta(description="What happens, in a sentence.")] = ""
    seconds: Annotated[
        Seconds | None,
        Meta(
            description=(
                "How long the traffic lasts. Default: until 10 s after the last fault, or 60 s."
            )
        ),
    ] = None
    seed: Annotated[
        int | None, Meta(description="Determines the traffic and random faults. Default: random.")
    ] = None
    traffic: Annotated[
        tuple[Workload, ...] | None, Meta(description="Default: a mixture, or none with `checks`.")
    ] = None
    faults: tuple[TimedFault, ...] = ()
    chaos: Annotated[
        ChaosSpec | None,
        Meta(
            description="Random faults. Without a value, the default settings are used.",
            extra={"if_empty": ChaosSpec()},
        ),
    ] = None
    invariants: Annotated[
        tuple[Invariant, ...], Meta(description="Default: all.", min_length=1)
    ] = ()
    checks: Annotated[
        dict[str, str | CheckSpec],
        Meta(description="Your own invariants, by name. Each is a command or a check definition."),
    ] = {}


class LabSpec(Section, frozen=True):
    """A lab of pmxcfs-lab: a test cluster of corosync and pmxcfs."""

    provider: Annotated[
        ProviderName | None,
        Meta(description="The provider that creates the nodes. Default: namespaces."),
    ] = None
    image: Annotated[str | None, Meta(description="Boot machines from this image or folder.")] = (
        None
    )
    nodes: Annotated[
        NodeNumber
        | Annotated[tuple[HostName | NodeSpec, ...], Meta(min_length=1, max_length=NODES_MAX)],
        Meta(description="The number of nodes, or a list of names or node definitions."),
    ] = 3
    daemon: Annotated[
        Arguments, Meta(description="Daemon options for nodes without a custom binary.")
    ] = ()
    corosync: CorosyncSpec = CorosyncSpec()
    strict: Annotated[
        bool, Meta(description="Refuse what the C daemon refuses. Default: true.")
    ] = field(default_factory=is_strict_by_default)
    folders: Annotated[bool, Meta(description="Create the standard directories of Proxmox VE.")] = (
        False
    )
    local: Annotated[bool, Meta(description="Run each node standalone.")] = False
    sample: Annotated[bool, Meta(description="Start with Debian's sample corosync.conf.")] = False
    bare: Annotated[bool, Meta(description="Only boot the machines.")] = False
    disk: Annotated[bool, Meta(description="Simulated disks, for disk faults.")] = False
    root_disk: Annotated[bool, Meta(description="Root disks for machines.")] = False
    switch: Annotated[bool, Meta(description="Use the lab's own Ethernet switch.")] = False
    mounts: Annotated[
        tuple[HostPath, ...],
        Meta(description="Host folders that are shared with all nodes, at the same path."),
    ] = ()
    files: Annotated[
        dict[str, str | Copy], Meta(description="Files to create, by their path in /etc/pve.")
    ] = {}
    guests: Annotated[
        GuestCount | GuestsSpec | tuple[GuestsSpec, ...],
        Meta(description="Guest configurations to generate."),
    ] = 0
    run: RunSpec | None = None
    services: Annotated[
        dict[str, str | ServiceSpec],
        Meta(
            description=(
                "Your own programs to run on the nodes, by name. Each is a command or a service "
                "definition."
            )
        ),
    ] = {}


FLAGS = ("strict", "folders", "sample", "bare", "disk", "root_disk", "switch")
"""The keys of `LabSpec` that are also fields of `Options`."""


def schema() -> dict[str, Any]:
    """Return the JSON Schema of a lab file."""
    dialect = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
    return dialect | msgspec.json.schema(LabSpec)
