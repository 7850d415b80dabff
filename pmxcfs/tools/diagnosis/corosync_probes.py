"""Queries corosync directly, because an idle daemon does not notice that corosync hangs."""

from pmxcfs.conf.parser import settings_of
from pmxcfs.conf.this_host import text_in_use
from pmxcfs.corosync import running
from pmxcfs.options import COROSYNC_CONF
from pmxcfs.process import procfs
from pmxcfs.tools.cluster.impact import awaits_restart
from pmxcfs.tools.diagnosis.facts import CorosyncState


def query_corosync() -> CorosyncState:
    """Query the state of this host's corosync; returns within seconds even if corosync hangs."""
    processes = procfs.pids_named("corosync")
    pid = processes[0] if len(processes) == 1 else None
    if pid and procfs.state_of(pid) == "T":
        return CorosyncState("hangs", pid, is_stopped=True)
    text, age_s = running.run_tool(*running.QUORUMTOOL), procfs.age_s(pid) if pid else None
    if text is None:
        return CorosyncState("hangs", pid)
    if (votes := running.votes_in(text)) is None:
        is_hidden = not procfs.state_of(1)  # with hidepid, users only see their own processes
        return CorosyncState("unknown" if processes or is_hidden else "dead", pid, age_s=age_s)
    used = running.settings("totem.", "system.")
    pending = awaits_restart(settings_of(text_in_use(COROSYNC_CONF)), used) if used else ()
    device_votes = running.parse_device_votes(text)
    return CorosyncState("works", pid, False, votes, device_votes, age_s, tuple(pending))
