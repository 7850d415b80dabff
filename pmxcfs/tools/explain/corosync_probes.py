"""Queries corosync directly, because an idle daemon does not notice that corosync hangs."""

import os
import re
from dataclasses import replace

from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf.parser import Configuration, settings_of
from pmxcfs.core.corosync_conf.rules import KEY_BYTES_MIN
from pmxcfs.core.corosync_conf.this_host import text_in_use
from pmxcfs.core.host import procfs
from pmxcfs.core.host.files import is_read_only
from pmxcfs.core.options import COROSYNC_CONF
from pmxcfs.tools.explain.facts import START_S_MAX, CorosyncState, Facts
from pmxcfs.tools.planner.conf_impact import awaits_restart
from pmxcfs.tools.system.units import failed_start, missing_file, ordering_cycle, unit_properties


def query_corosync() -> CorosyncState:
    """Query the state of this host's corosync; returns within seconds even if corosync hangs."""
    processes = [each for each in procfs.pids_named("corosync") if not _is_in_container(each)]
    pid = processes[0] if len(processes) == 1 else None
    if pid and procfs.state_of(pid) == "T":
        return CorosyncState("hangs", pid, is_stopped=True)
    text = running.run_tool(*running.QUORUMTOOL)
    age_s = procfs.age_s(pid) if pid else None
    if text is None:
        return CorosyncState("hangs", pid)
    if (votes := running.votes_in(text)) is None:
        is_hidden = not procfs.state_of(1)  # with hidepid, users only see their own processes
        if processes or is_hidden:
            return CorosyncState("unknown", pid, age_s=age_s)
        unit = unit_properties("corosync", "Result", "UnitFileState")
        has_failed = unit.get("Result") in ("exit-code", "timeout", "resources", "protocol")
        return CorosyncState(
            "dead",
            has_failed=has_failed,
            unit_file=unit.get("UnitFileState", ""),
            missing=missing_file("corosync", failed_start("corosync", "corosync")),
            cycle=tuple(ordering_cycle("corosync")),
        )
    used = running.settings("totem.", "system.")
    conf = settings_of(text_in_use(COROSYNC_CONF))
    lowers = conf.value("quorum.last_man_standing") == "1"
    pending = awaits_restart(conf, used) if used else ()
    device_votes = running.parse_device_votes(text)
    state = CorosyncState("works", pid, False, votes, device_votes, age_s, tuple(pending), lowers)
    flags = " ".join(re.findall(r"(?m)^Flags:(.*)", text)).split()
    state = replace(state, flags=tuple(flags))
    if conf.has_device and not device_votes:
        state = replace(state, device=_device_obstacle(conf))
    if age_s is not None and age_s < START_S_MAX:
        return replace(
            state, has_lost_nodes="left" in running.settings("runtime.members.").values()
        )
    return state


def _device_obstacle(conf: Configuration) -> str:
    key = "quorum.device.votes"
    if running.settings(key).get(key) == "0" and conf.value(key) != "0":
        return "taken"
    if procfs.pids_named("corosync-qdevic"):  # the kernel keeps 15 characters
        return ""
    unit = unit_properties("corosync-qdevice", "LoadState", "NRestarts")
    if not unit:
        return ""
    # Its state does not tell: it can exit with an error when it is stopped.
    if unit != {"LoadState": "loaded", "NRestarts": "0"}:
        return "failed"
    return "failed" if failed_start("corosync-qdevice", "corosync-qdevice") else "stopped"


def ring_versions(facts: Facts) -> list[tuple[int, int]]:
    """Return the id and config_version of the nodes that corosync reaches, also in local mode."""
    is_member = facts.status["host_has_corosync_conf"] and not facts.conf.get("is_sample")
    may_answer = facts.corosync.state == "works" if facts.is_clustered else is_member
    return sorted(running.versions_of_nodes().items()) if may_answer else []


def has_key() -> bool:
    """Whether this host has an authkey that corosync accepts."""
    try:
        return COROSYNC_CONF.with_name("authkey").stat().st_size >= KEY_BYTES_MIN
    except OSError:
        return False


def read_only_conf() -> str:
    """Return /etc/corosync or its corosync.conf if root cannot write to it; else nothing."""
    paths = (COROSYNC_CONF.parent, COROSYNC_CONF) if os.geteuid() == 0 else ()
    return next((str(each) for each in paths if is_read_only(each)), "")


def _is_in_container(pid: int) -> bool:
    its, own = (procfs.status_of(each).get("NSpid", "").split() for each in (pid, os.getpid()))
    return len(its) > len(own)
