"""The report after a reset names what led to it, in order."""

import time

import pytest

from pmxcfs.options import host_name
from pmxcfs.tools.diagnosis import last_reset
from pmxcfs.tools.diagnosis.logs import LogLine


@pytest.fixture
def story(monkeypatch, tmp_path):
    def tell(journal, cluster_log=()):
        start_s = time.time() - 600
        boots = {
            "--boot=-1": [LogLine(start_s + at_s, "", text) for at_s, text in journal],
            "--boot=0": [LogLine(time.time(), "", "Journal started")],
        }
        own = {"node": host_name(), "tag": "pmxcfs"}
        entries = [{"entry": own | {"time": start_s + s, "msg": text}} for s, text in cluster_log]
        monkeypatch.setattr(last_reset, "journal", lambda boot, *_, **__: boots[boot])
        monkeypatch.setattr(last_reset, "follow", lambda *_, **__: entries)
        monkeypatch.setattr(last_reset, "run_tool", lambda *_: "")
        monkeypatch.setattr(last_reset, "corosync_log", lambda *_: [])
        (advice,) = last_reset.last_reset(tmp_path)
        return advice.sentence.partition("before that, ")[2]

    return tell


@pytest.mark.parametrize(("link", "start"), [(1, ""), (0, "a link went down, then ")])
def test_a_repaired_link_is_left_out_and_a_cause_precedes_its_effect(story, link, start):
    journal = [
        (0, "[KNET  ] link: host: 3 link: 1 is down"),
        (25, f"[KNET  ] rx: host: 3 link: {link} is up"),
        (117.0, "Stopping corosync.service - Corosync Cluster Engine..."),
        (117.1, "[status] notice: node lost quorum"),
        (117.2, "corosync.service: Deactivated successfully."),
    ]
    assert story(journal) == f"{start}corosync stopped, then quorum was lost"


def test_a_stalled_disk_is_known_from_the_cluster_log(story):
    report = "the disk is stalled, slow or full: changes to /etc/pve are held in memory"
    assert story([(0, "node has quorum")], [(60, report)]) == "the disk stalled"


def test_an_old_fault_only_counts_if_it_lasted(story):
    journal = [
        (0, "[database] warning: the disk is not responding: changes are held in memory"),
        (10, "[TOTEM ] Retransmit List: 2a"),
        (292, "[database] crit: cannot write to the database: refusing changes until it works"),
    ]
    assert story(journal) == "the disk stalled, then the database could not be written"


def test_a_hang_of_corosync_is_dated_from_its_beginning(story):
    journal = [
        (31, f"[main] warning: {host_name()} has not renewed its HA lock since 04:17:07 UTC"),
        (45, "corosync has not delivered a message sent by this node (waited_s=31)"),
    ]
    assert story(journal) == "corosync hung, or delivered nothing, then the HA lock was not renewed"
