"""Gathers the facts about a node, and applies all rules to them in order."""

import enum
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from pmxcfs.core.advice import Advice
from pmxcfs.core.options import RRD_DIR
from pmxcfs.tools.explain import conf_findings as conf
from pmxcfs.tools.explain import corosync_findings as corosync
from pmxcfs.tools.explain import disk_findings as disk
from pmxcfs.tools.explain import file_findings as files
from pmxcfs.tools.explain import host_findings as host
from pmxcfs.tools.explain import host_probes
from pmxcfs.tools.explain import network_findings as network
from pmxcfs.tools.explain import proxmox_findings as proxmox
from pmxcfs.tools.explain import quorum_findings as quorum
from pmxcfs.tools.explain import replication_findings as replication
from pmxcfs.tools.explain import tree_findings as tree
from pmxcfs.tools.explain.corosync_probes import (
    has_key,
    query_corosync,
    read_only_conf,
    ring_versions,
)
from pmxcfs.tools.explain.facts import LOGS, CorosyncState, Facts
from pmxcfs.tools.explain.loss_probes import with_losses
from pmxcfs.tools.explain.network_probes import inspect_network
from pmxcfs.tools.explain.reset_findings import unexpected_reset
from pmxcfs.tools.explain.stop_findings import failed_stop, unstored_changes
from pmxcfs.tools.explain.tree_probes import with_stale_locks, with_tree_checked
from pmxcfs.tools.system.client import status_of


class Rank(enum.Enum):
    """Where the findings of a rule are listed. On a writable node, the first three are concerns."""

    FAULT = "a cause, if it comes with a symptom"
    SYMPTOM = "a cause that a fault of the network may explain"
    CAUSE = "refuses or blocks writes"
    CONCERN = "needs attention"
    NOTICE = "is no fault"


RULES: Final[Sequence[tuple[Rank, Callable[[Facts], Iterator[Advice]]]]] = (
    # A split brain comes first: repairing anything else might reconnect its sides.
    (Rank.FAULT, corosync.split_brain),
    (Rank.CONCERN, corosync.former_nodes),
    (Rank.CAUSE, host.not_mounted),
    (Rank.CAUSE, network.unusable_names),
    (Rank.CAUSE, corosync.not_usable),
    (Rank.FAULT, network.interface_down),
    (Rank.FAULT, network.wrong_key),
    (Rank.FAULT, network.firewall),
    (Rank.FAULT, network.misrouted),
    (Rank.FAULT, network.one_way),
    (Rank.FAULT, network.congested),
    (Rank.FAULT, network.lost_messages),
    (Rank.FAULT, network.mtu_differs),
    (Rank.SYMPTOM, quorum.no_quorum),
    (Rank.CAUSE, disk.database_refuses),
    (Rank.SYMPTOM, replication.not_in_sync),
    (Rank.SYMPTOM, replication.mount_blocks),
    (Rank.CAUSE, replication.queue_full),
    (Rank.CONCERN, disk.lost_at_restart),
    (Rank.CONCERN, proxmox.guests_without_conf),
    (Rank.CONCERN, quorum.aborted_join),
    (Rank.CONCERN, quorum.idle_device),
    (Rank.CONCERN, corosync.missing_address),
    (Rank.CONCERN, conf.likely_mistake),
    (Rank.CONCERN, conf.two_node_under_ha),
    (Rank.CONCERN, conf.read_only),
    (Rank.CONCERN, conf.copies_differ),
    (Rank.CONCERN, conf.newer_elsewhere),
    (Rank.CONCERN, proxmox.lost_guests),
    (Rank.CONCERN, network.unstable),
    (Rank.CONCERN, network.link_down),
    (Rank.CONCERN, network.retransmissions),
    (Rank.CONCERN, disk.falling_behind),
    (Rank.CONCERN, disk.short_of_space),
    (Rank.CONCERN, disk.trouble_elsewhere),
    (Rank.CONCERN, replication.members_missing),
    (Rank.CONCERN, replication.clocks_differ),
    (Rank.CONCERN, replication.long_waits),
    (Rank.CONCERN, host.wrong_name),
    (Rank.CONCERN, host.unresolved_name),
    (Rank.CONCERN, files.near_limit),
    (Rank.CONCERN, files.new_database),
    (Rank.CONCERN, files.left_out_journals),
    (Rank.CONCERN, files.unmerged),
    (Rank.CONCERN, host.ipc_unusable),
    (Rank.CONCERN, proxmox.newer_proxmox),
    (Rank.CONCERN, files.dead_lock_holders),
    (Rank.CONCERN, host.wrong_address),
    (Rank.CONCERN, proxmox.ha_lock_late),
    (Rank.CONCERN, tree.damaged_units),
    (Rank.CONCERN, tree.found_by_backup),
    (Rank.CONCERN, host.backup_stopped),
    (Rank.CONCERN, host.backup_overdue),
    (Rank.NOTICE, proxmox.guests_left_behind),
    (Rank.NOTICE, unstored_changes),
    (Rank.NOTICE, unexpected_reset),
    (Rank.NOTICE, host.backup_off),
    (Rank.NOTICE, proxmox.ha_lock_was_late),
    (Rank.NOTICE, conf.refused),
    (Rank.NOTICE, conf.remarks),
    (Rank.NOTICE, conf.two_node),
    (Rank.NOTICE, files.old_locks),
    (Rank.NOTICE, proxmox.remarks),
    (Rank.NOTICE, tree.repaired_since_backup),
    (Rank.NOTICE, tree.warnings),
    (Rank.NOTICE, replication.unknown_members),
    (Rank.NOTICE, files.stray_guests),
    (Rank.NOTICE, files.set_aside),
    (Rank.NOTICE, files.large_files),
    (Rank.NOTICE, host.temporary_settings),
    (Rank.NOTICE, corosync.foreign_senders),
    (Rank.NOTICE, network.earlier_trouble),
    (Rank.NOTICE, host.dead_mounts),
)
"""All rules. A cause stands before its consequences."""


@dataclass(frozen=True, slots=True)
class Findings:
    """All findings about a node. Apart from damaged files, at most one has a next step.

    Attributes:
        causes: why writes are refused or blocked; empty if and only if the node is writable.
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


def gather(run_dir: Path, *, is_thorough: bool) -> Facts:
    """Query the daemon, corosync and the host. Being thorough can take some seconds."""
    status, file_system = host_probes.view_of(status_of(run_dir))
    facts = Facts(
        status,
        query_corosync() if status["mode"] == "cluster" else CorosyncState("unknown"),
        file_system=file_system,
        has_key=has_key(),
        damaged_logs=host_probes.damaged_logs(status.get("left_out_journals", ())),
        read_only_conf=read_only_conf(),
        has_graphs_9=os.access(RRD_DIR / "pve-node-9.0", os.F_OK),
    )
    status["writable"] = facts.is_writable
    facts = replace(facts, network=inspect_network(facts, listens=is_thorough))
    facts = replace(
        facts, ring_versions=ring_versions(facts), guests=host_probes.inspect_guests(facts)
    )
    if not is_thorough:
        return with_stale_locks(facts)
    return replace(
        with_losses(with_tree_checked(facts), run_dir),
        unjoined=host_probes.unjoined_nodes(facts),
        was_restored=host_probes.was_restored(facts),
        dead_mounts=[*host_probes.dead_mounts(status["mountpoint"])],
        restart_problems=host_probes.restart_problems(facts),
        failed_stop=failed_stop(Path(status["database"]["path"])),
        reset=host_probes.last_reset(run_dir),
    )


def findings(facts: Facts) -> Findings:
    """Diagnose a node."""
    ranked = [(rank, advice) for rank, rule in RULES for advice in rule(facts)]
    blocking = set() if facts.is_writable else {Rank.CAUSE, Rank.SYMPTOM}
    if next((rank for rank, _ in ranked if rank in blocking), None) is Rank.SYMPTOM:
        blocking.add(Rank.FAULT)
    causes = [advice for rank, advice in ranked if rank in blocking]
    if blocking and not causes:
        sentence = "writes were refused a moment ago, but the cause has cleared"
        causes = [Advice("unknown", sentence, (), ("pmxcfs-ctl status", LOGS))]
    concerns = [advice for rank, advice in ranked if rank not in (*blocking, Rank.NOTICE)]
    codes = {advice.code for advice in (*causes, *concerns)}
    notices = [each for rank, each in ranked if rank is Rank.NOTICE and each.code not in codes]
    return with_one_step(causes, concerns, notices)


def with_one_step(*ranks: Sequence[Advice]) -> Findings:
    """Keep the next step of the first cause. Without causes, keep the first of the highest rank.

    An open question counts as a step: nothing else is advised until it is answered. On a writable
    node, damaged files keep their repairs, which do not depend on each other.
    """
    causes, concerns, notices = ranks
    first = causes[:1] or concerns or notices
    chosen = next((each for each in first if each.has_step or each.choices), None)

    def pruned(advice: Advice) -> Advice:
        if advice is chosen or (advice.code in tree.INDEPENDENT_CODES and not causes):
            return advice
        return replace(advice, fix="", recipe=None, choices=())

    return Findings(*(tuple(map(pruned, rank)) for rank in ranks))
