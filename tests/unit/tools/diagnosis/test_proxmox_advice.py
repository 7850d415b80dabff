"""Advice names the commands that work on Proxmox VE, and takes its HA into account."""

from dataclasses import replace

from pmxcfs.tools.diagnosis.explain import findings
from tests.unit.tools.reports import LONELY, WORKS, member, status


def ha(age_s=3, gap_s=10):
    return {"has_resources": True, "lock_ages_s": {"node1": age_s}, "longest_gap_s": gap_s}


def test_all_lrms_stop_before_any_crm_and_before_corosync_restarts_everywhere():
    corosync = replace(WORKS, awaits_restart=("transport",))
    (advice,) = findings(status(ha=ha()), corosync).concerns
    assert [each.partition("systemctl ")[2].partition("  ")[0] for each in advice.commands] == [
        *["stop pve-ha-lrm"] * 3,
        *["stop pve-ha-crm"] * 3,
        "restart corosync",
        *["start pve-ha-crm pve-ha-lrm"] * 3,
    ]
    assert "pve-ha" not in str(findings(status(), corosync).concerns[0])


def test_a_node_without_quorum_gets_pvecm_and_a_warning_about_ha():
    members = [member(1), member(2, in_ring=False)]
    state = status(writable=False, quorum__quorate=False, members=members, ha=ha(), is_proxmox=True)
    (advice,) = findings(state, LONELY).causes
    assert "pvecm expected 1" in str(advice)
    assert "pmxcfs-ctl cluster" not in str(advice)
    assert "HA starts the absent nodes' guests" in advice.details[-1]


def test_a_late_renewal_is_a_warning_and_afterwards_a_notice():
    assert findings(status(ha=ha()), WORKS) == findings(status(), WORKS)
    assert [each.code for each in findings(status(ha=ha(35, 35)), WORKS).concerns] == [
        "ha-lock-late"
    ]
    afterwards = findings(status(ha=ha(2, 45)), WORKS)
    assert afterwards.is_healthy
    assert "45 s" in afterwards.notices[0].sentence


def test_a_read_only_node_is_told_of_its_reset_at_once():
    state = status(writable=False, quorum__quorate=False, ha=ha(3))
    assert [each.code for each in findings(state, LONELY).concerns] == ["ha-lock-late"]


def test_a_reset_is_not_announced_after_its_time():
    assert "already been reset" in findings(status(ha=ha(119)), WORKS).concerns[0].sentence


def test_a_node_that_waits_for_a_new_membership_is_only_warned_once_it_is_late():
    for age_s, codes in ((12, []), (35, ["ha-lock-late"])):
        concerns = findings(status(writable=False, ha=ha(age_s)), WORKS).concerns
        assert [each.code for each in concerns] == codes
