"""Turns an observation of the C daemon into a node's status report. This module is pure."""

import re
from collections.abc import Iterator
from typing import Final

from pmxcfs.core.control.node_report import (
    ClusterReport,
    ConfReport,
    DatabaseReport,
    HaReport,
    LocksReport,
    MemberReport,
    NodeReport,
    SyncReport,
    TreeReport,
    WaitReport,
)
from pmxcfs.core.options import MOUNTPOINT
from pmxcfs.core.tree.locks import LOCK_LIFETIME_S
from pmxcfs.tools.system.c_daemon.probes import (
    DATABASE,
    MODES,
    STALL_S,
    STATUS_GROUP,
    TREE_GROUP,
    Files,
    Observation,
)

FREE_BYTES_NEEDED: Final = 8 << 20
"""Room for a write-ahead log of SQLite's usual size, and for its checkpoint."""


def report_of(seen: Observation) -> NodeReport:
    """Return the report. What was not seen is None, left out, or named in ``unchecked``."""
    return _Node(seen).report()


class _Node:
    def __init__(self, seen: Observation) -> None:
        self._seen = seen
        self._files = seen.files or Files()
        ring = seen.ring
        self._name: str = self._files.members.get("nodename", seen.host_name)
        self._cluster = self._files.members.get("cluster")
        self._is_local = any(re.fullmatch(r"--local|-[df]*l[df]*", x) for x in seen.arguments)
        listed = (each.node_id for each in seen.hosts if each.name == self._name)
        self._id = ring.node_id if ring else next(listed, None)
        self._groups = {
            name: {each[0]: each[1] for each in members}
            for name, members in (ring.groups if ring else {}).items()
        }
        self._joined = {name for name, pids in self._groups.items() if self._id in pids}
        # Before corosync has answered, .members looks like that of a standalone node.
        awaits_corosync = not (self._files.allows_writes or self._is_local) and seen.hosts
        self._is_clustered = bool(self._cluster or self._joined or awaits_corosync)

    def report(self) -> NodeReport:
        seen = self._seen
        members = [*self._members()]
        sync = self._sync()
        database = self._database(sync)
        waits = [*self._waits()]
        is_quorate = self._is_quorate()
        is_working = seen.files is not None and database["state"] == "writable" and not waits
        address = next((each["ip"] for each in members if each["is_this_node"]), None)
        report: NodeReport = {
            "node": self._name,
            "node_id": self._id if self._is_clustered else None,
            "software": " ".join(filter(None, [seen.version, "(C daemon)"])),
            "lacks": ("history", "self-repair", "timeouts"),
            "unchecked": [*self._unchecked()],
            "pid": seen.pid,
            "started_s": seen.started_s,
            "now_s": seen.now_s,
            "mode": "cluster" if self._is_clustered else "standalone",
            "writable": is_working and is_quorate and sync["mode"] == "synced",
            "quorum": {"quorate": is_quorate, "since_s": None},
            "sync": {**sync, "stuck": sync["stuck"] or not is_working},
            "cluster": self._cluster_report(sum(each["votes"] for each in members)),
            "host_has_corosync_conf": seen.conf["host_config_version"] is not None,
            "corosync_conf": self._conf(),
            "members": members,
            "tree": self._tree(),
            "guests": self._files.guests,
            "database": database,
            "locks": self._locks(),
            "backup": seen.disk.backup if seen.disk else None,
            "foreign_address": None if address in seen.addresses else address,
            "waits": waits,
            "kept_trees": (),
            "unshared_since": None,
            "restart_flag": False,
            "mountpoint": str(MOUNTPOINT),
            "forced_local": self._is_local,
            "fsync": "ignored",
            "ipc_trouble": None,
            "corosync": (),
        }
        if seen.files:
            report["ha"] = self._ha()
        return report

    def _unchecked(self) -> Iterator[str]:
        seen = self._seen
        yield "a real write"
        if seen.files is None:
            yield f"the files and locks in {MOUNTPOINT}"
        if seen.log is None:
            yield "the daemon's log"
        yield "who holds a lock"
        if self._is_clustered:
            yield "the other nodes' daemons, disks and clocks"

    def _is_quorate(self) -> bool:
        ring = self._seen.ring
        if self._seen.files is None and self._is_clustered:
            return ring is not None and ring.is_quorate
        return bool(self._cluster["quorate"]) if self._cluster else not self._is_clustered

    def _members(self) -> Iterator[MemberReport]:
        seen = self._seen
        hosts = {each.node_id: each for each in self._seen.hosts}
        configured = {each.name: {"id": each.node_id} for each in seen.hosts if self._is_clustered}
        nodes = self._files.members.get("nodelist", configured)
        for name, node in sorted(nodes.items(), key=lambda each: each[1]["id"]):
            node_id = node["id"]
            sampled_s = self._files.sampled_s.get(name)
            # Without an answer from corosync, the daemon's last knowledge counts.
            host = hosts.get(node_id)
            is_online = bool(node.get("online")) and self._is_quorate()
            in_group, in_status_group = (
                node_id in self._groups[each] if self._groups else is_online
                for each in (TREE_GROUP, STATUS_GROUP)
            )
            yield {
                "node_id": node_id,
                "name": name,
                "is_this_node": node_id == self._id,
                "ip": node.get("ip"),
                "addresses": host.addresses if host else (),
                "is_invited": host is not None and host.is_invited,
                "votes": host.votes if host else 1,
                "in_ring": node_id in seen.ring.node_ids if seen.ring else is_online,
                "in_group": in_group,
                "pid": self._groups.get(TREE_GROUP, {}).get(node_id),
                "in_status_group": in_status_group,
                "awaited": False,
                "answers": None,
                "metrics_age_s": None if sampled_s is None else max(0, seen.now_s - sampled_s),
            }

    def _sync(self) -> SyncReport:
        logged = [
            (mode, int(line.time_s))
            for line in self._seen.log or ()
            for words, mode in MODES.items()
            if words in line.text
        ]
        mode, since_s = logged[-1] if logged else ("synced", None)
        is_outside = TREE_GROUP not in self._joined if self._groups else not self._is_quorate()
        if (
            self._is_clustered and is_outside and mode in ("synced", "start-sync", "update")
        ):  # the log may lack lines
            mode = "error" if self._joined else "start"
            since_s = None
        is_brief = since_s is not None and self._seen.now_s - since_s <= STALL_S
        return {
            "mode": mode,
            "since_s": since_s,
            "stuck": mode != "synced" and not (is_brief and mode in ("start-sync", "update")),
            "leader": None,
            "status_group": None,
        }

    def _database(self, sync: SyncReport) -> DatabaseReport:
        seen = self._seen
        disk = self._seen.disk
        error = next((each for each in seen.log or () if each.text.startswith("[database]")), None)
        state = "writable"
        reason = None
        if error:  # after one failed write the daemon refuses all others
            is_damaged = re.search("malformed|not a database", error.text)
            state = "failed" if is_damaged else "refusing"
            reason = error.text.partition(": ")[2]
            reason = reason.removesuffix("#010")  # an escaped line break
        elif seen.refuses_changes:  # the log is missing, or the full disk has stopped it too
            state = "refusing"
            reason = "an earlier write has failed, which happens while the disk is full"
        elif disk is None or seen.blocked_on == "disk":
            state = "waiting"
        elif sync["mode"] == "error" and disk.free_bytes < FREE_BYTES_NEEDED:
            state, reason = "refusing", "the disk is full"  # which has stopped the journal too
        if disk and disk.is_read_only:
            state = "refusing"
            reason = "its file system is read-only, as after a disk error"
        return {
            "path": str(DATABASE),
            "state": state,
            "since_s": int(error.time_s) if error else None,
            "reason": reason,
            "is_final": state in ("failed", "refusing"),
            "answers": state != "waiting" and disk is not None,
            "size_bytes": disk.size_bytes if disk else None,
            "wal_bytes": disk.wal_bytes if disk else None,
            "free_bytes": disk.free_bytes if disk else None,
            "detached": disk.detached if disk else (),
            "was_new_beside_kept_trees": False,
            "free_bytes_needed": FREE_BYTES_NEEDED,
        }

    def _waits(self) -> Iterator[WaitReport]:
        seen = self._seen
        is_silent = seen.is_mounted and seen.files is None
        if is_silent or seen.blocked_on == "cluster":
            yield {
                "who": "mount",
                "kind": "read" if is_silent else "write",
                "what": f"{MOUNTPOINT} does not answer" if is_silent else "a write does not return",
                "waits_for": ["pmxcfs"],
                "waited_s": STALL_S,
            }

    def _cluster_report(self, votes: int) -> ClusterReport | None:
        conf = self._seen.conf
        if not self._is_clustered:
            return None
        return {
            "name": self._cluster["name"] if self._cluster else conf["tree_cluster"] or "",
            "config_version": self._cluster["version"] if self._cluster else None,
            "host_config_version": conf["host_config_version"],
            "tree_config_version": conf["tree_config_version"],
            "votes": votes,
            "votes_needed": votes // 2 + 1,
        }

    def _conf(self) -> ConfReport:
        conf = self._seen.conf
        names = {*self._files.members.get("nodelist", ())}
        is_renamed = self._cluster and conf["tree_cluster"] not in (None, self._cluster["name"])
        if self._cluster and is_renamed and conf["peers"] and not names & {*conf["peers"]}:
            return {**conf, "other_cluster": self._cluster["name"]}
        return conf

    def _tree(self) -> TreeReport:
        entries, entries_max, size_bytes, bytes_max = self._files.usage
        return {
            "entries": entries,
            "entries_max": entries_max,
            "bytes": size_bytes,
            "bytes_max": bytes_max,
        }

    def _lock_ages(self) -> dict[str, int]:
        locks = sorted(self._files.locks.items())
        return {name: max(0, self._seen.now_s - mtime_s) for name, mtime_s in locks}

    def _locks(self) -> LocksReport:
        return {
            "count": len(self._files.locks),
            "lifetime_s": LOCK_LIFETIME_S,
            "held": [
                {"path": f"priv/lock/{name}", "holder": None, "node_id": None, "age_s": age_s}
                for name, age_s in self._lock_ages().items()
            ],
        }

    def _ha(self) -> HaReport:
        held = {name: s for name, s in self._lock_ages().items() if s <= LOCK_LIFETIME_S}
        agents = filter(None, (re.fullmatch("ha_agent_(.+)_lock", name) for name in held))
        return {
            "has_resources": self._files.has_ha_resources,
            "has_manager": "ha_manager_lock" in held,
            "lock_ages_s": {each[1]: held[each[0]] for each in agents},
            "longest_gap_s": None,
        }
