"""Findings about the locks of Proxmox HA."""

from tests.unit.tools.reports import LONELY, WORKS, findings, status


def ha(age_s=3, gap_s=10):
    return {"has_resources": True, "lock_ages_s": {"node1": age_s}, "longest_gap_s": gap_s}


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
