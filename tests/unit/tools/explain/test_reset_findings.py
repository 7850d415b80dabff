"""The report after a reset names what led to it, in order."""

import pytest

from pmxcfs.tools.explain.facts import Reset
from pmxcfs.tools.explain.reset_findings import reset_advice
from pmxcfs.tools.system.logs import LogLine


def story(journal, cluster_log=()):
    logs = (
        [LogLine(at_s, "node1", text) for at_s, text in each] for each in (journal, cluster_log)
    )
    return reset_advice(Reset(600, *logs), "node1").sentence.partition("before that, ")[2]


@pytest.mark.parametrize(("link", "start"), [(1, ""), (0, "a link went down, then ")])
def test_a_repaired_link_is_left_out_and_a_cause_precedes_its_effect(link, start):
    journal = [
        (0, "[KNET  ] link: host: 3 link: 1 is down"),
        (25, f"[KNET  ] rx: host: 3 link: {link} is up"),
        (117.0, "Stopping corosync.service - Corosync Cluster Engine..."),
        (117.1, "[status] notice: node lost quorum"),
        (117.2, "corosync.service: Deactivated successfully."),
    ]
    assert story(journal) == f"{start}corosync stopped, then quorum was lost"


def test_a_stalled_disk_is_known_from_the_cluster_log():
    report = "the disk is stalled, slow or full: changes to /etc/pve are held in memory"
    assert story([(0, "node has quorum")], [(60, report)]) == "the disk stalled"


def test_an_old_fault_only_counts_if_it_lasted():
    journal = [
        (0, "[database] warning: the disk is not responding: changes are held in memory"),
        (10, "[TOTEM ] Retransmit List: 2a"),
        (292, "[database] crit: cannot write to the database: refusing changes until it works"),
    ]
    assert story(journal) == "the disk stalled, then the database could not be written"


def test_a_hang_of_corosync_is_dated_from_its_beginning():
    journal = [
        (31, "[main] warning: node1 has not renewed its HA lock since 04:17:07 UTC"),
        (45, "corosync has not delivered a message sent by this node (waited_s=31)"),
    ]
    assert story(journal) == "corosync hung, or delivered nothing, then the HA lock was not renewed"
