"""Diagnoses why a node is read-only, what else needs attention, and which commands fix it.

The input is the daemon's status report (``status --json``) and corosync's state. Each finding is
an ``Advice``: a description for the operator, with the commands to run next.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from pmxcfs.admin.node_report import NodeReport, NodeView
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.client import LOGS, CorosyncState
from pmxcfs.tools.diagnosis.conf_findings import conf_concerns, conf_notices
from pmxcfs.tools.diagnosis.corosync_findings import corosync_causes, corosync_concerns
from pmxcfs.tools.diagnosis.disk_findings import (
    check_inodes,
    database_causes,
    disk_concerns,
    peer_disk_concerns,
)
from pmxcfs.tools.diagnosis.file_findings import file_concerns, file_notices
from pmxcfs.tools.diagnosis.guest_findings import UNCHECKED
from pmxcfs.tools.diagnosis.host_findings import (
    address_concerns,
    ha_concerns,
    ha_notices,
    ipc_concerns,
    mount_causes,
    name_concerns,
    setting_notices,
)
from pmxcfs.tools.diagnosis.lock_findings import lock_concerns, lock_notices
from pmxcfs.tools.diagnosis.network import Network
from pmxcfs.tools.diagnosis.network_findings import (
    network_concerns,
    network_faults,
    network_notices,
)
from pmxcfs.tools.diagnosis.proxmox_advice import with_ha, with_pvecm
from pmxcfs.tools.diagnosis.proxmox_findings import proxmox_concerns, proxmox_notices
from pmxcfs.tools.diagnosis.replication_findings import (
    member_concerns,
    member_notices,
    queue_causes,
    startup_causes,
    sync_causes,
    wait_concerns,
)
from pmxcfs.tools.diagnosis.split_findings import split_concerns

_NETWORK_SYMPTOMS = (
    *("no-quorum", "corosync-starts", "corosync-stalled", "corosync-hangs", "newcomer"),
    *("looking-around", "not-synced", "joining", "leaving"),
)
"""The causes of a read-only node that a fault of the network explains."""


@dataclass(frozen=True, slots=True)
class Findings:
    """All findings about a node.

    Attributes:
        causes: why writes are refused or blocked; empty if the node is writable.
        concerns: problems that need attention, but do not make the node read-only.
        notices: information that does not indicate a fault.
    """

    causes: tuple[Advice, ...]
    concerns: tuple[Advice, ...]
    notices: tuple[Advice, ...]

    @property
    def is_healthy(self) -> bool:
        """Whether nothing needs attention."""
        return not self.causes and not self.concerns

    def as_json(self) -> dict[str, object]:
        """Return the form that ``--json`` prints."""
        ranks = {"causes": self.causes, "concerns": self.concerns, "notices": self.notices}
        return {name: [each.as_json() for each in advice] for name, advice in ranks.items()}


def findings(
    status: NodeView,
    corosync: CorosyncState,
    network: Network | None = None,
    of_guests: Iterable[Advice] = (),
) -> Findings:
    """Diagnose a node. ``causes`` in the result is empty if and only if the node is writable."""
    network, of_guests = network or Network(), list(of_guests)
    of_quorum = [*startup_causes(status, corosync)] or corosync_causes(status, corosync, network)
    causes = [*mount_causes(status), *of_quorum]
    causes += sync_causes(status, is_cut_off=bool(causes))
    causes += database_causes(status)
    causes += queue_causes(status)
    # Root causes come before their consequences.
    split = [*split_concerns(status, corosync)]  # these have their own steps for HA
    roots = [*split, *network_faults(status, network)]
    warnings = [*network_concerns(status, network)]
    mistakes = [
        *(each for each in of_guests if each.code != UNCHECKED),
        *corosync_concerns(status, corosync, network),
        *conf_concerns(status, corosync, network),
    ]
    if is_writable(status, corosync):
        causes, concerns = [], [*roots, *mistakes, *warnings, *causes]
    elif causes and causes[0].code in _NETWORK_SYMPTOMS:
        if causes[0].code in ("no-quorum", "corosync-stalled"):
            roots += [each for each in warnings if each.code != "link-down"]
        causes = [*roots, *causes]
        concerns = [each for each in (*mistakes, *warnings) if each not in roots]
    else:
        sentence = "writes were refused a moment ago, but the cause has cleared"
        causes = causes or [Unclassified("unknown", sentence, (), ("pmxcfs-ctl status", LOGS))]
        concerns = [*roots, *mistakes, *warnings]
    concerns += [*_concerns(status, corosync), *address_concerns(status), *ha_concerns(status)]
    reported = {each.code for each in (*causes, *concerns)} & {
        "local",
        "unstable",
        "retransmissions",
    }
    notices = [*ha_notices(status), *_notices(status), *network_notices(status, network)]
    notices += [each for each in of_guests if each.code == UNCHECKED]

    def for_this_host(advice: Iterable[Advice]) -> tuple[Advice, ...]:
        safe = (each if each in split else with_ha(each, status) for each in advice)
        return tuple(map(with_pvecm, safe) if status.get("is_proxmox") else safe)

    notices = [each for each in notices if each.code not in reported]
    return Findings(*map(for_this_host, (causes, concerns, notices)))


def is_writable(status: NodeView, corosync: CorosyncState) -> bool:
    """Whether the daemon reports itself as writable, and its mount and corosync work too."""
    lacks_corosync = status["mode"] == "cluster" and corosync.state in ("dead", "hangs")
    return status["writable"] and status["mounted"] and not lacks_corosync


def _concerns(status: NodeView, corosync: CorosyncState) -> Iterator[Advice]:
    """Yield the problems that do not make the node read-only."""
    yield from member_concerns(status, corosync)
    if status["database"]["state"] == "writable":
        yield from check_inodes(status)
    yield from disk_concerns(status["database"])
    yield from peer_disk_concerns(status)
    yield from wait_concerns(status)
    yield from name_concerns(status)
    yield from file_concerns(status)
    yield from ipc_concerns(status)
    yield from proxmox_concerns(status)
    yield from lock_concerns(status)


def _notices(status: NodeReport) -> Iterator[Advice]:
    """Yield the information that does not indicate a fault."""
    yield from conf_notices(status)
    yield from lock_notices(status)
    yield from proxmox_notices(status)
    yield from member_notices(status)
    yield from file_notices(status)
    yield from setting_notices(status)
