"""Diagnosis: each fault has a cause, a message and suggested commands."""

import time

import pytest

from pmxcfs.core.advice import Recipe
from pmxcfs.core.corosync.running import votes_in
from pmxcfs.tools.explain.cluster_view import problem_of, vote_counts
from pmxcfs.tools.explain.facts import CorosyncState
from tests.unit.tools.reports import (
    DEAD,
    HANGS,
    LONELY,
    NOW_S,
    WORKS,
    awaited,
    findings,
    member,
    status,
)

ALONE = {"mode": "standalone", "cluster": None, "members": []}


IN_A_CLUSTER_ONCE = ALONE | {"host_has_corosync_conf": True}
KEPT = ["/var/lib/pve-cluster/config.db.lost-20260101T000000"]


def lock(*, is_running, age_s=30, name="file-storage_cfg"):
    process = {"program": "qm set 100", "pid": 7, "is_running": is_running}
    where = {"path": f"priv/lock/{name}", "holder": "node1", "node_id": 1}
    return {**where, "age_s": age_s, "process": process}


@pytest.mark.parametrize(
    ("changes", "causes", "concerns", "notices"),
    [
        ({}, [], [], []),
        (ALONE, [], [], []),
        ({"waits": [awaited(waited_s=0.5)]}, [], [], []),
        ({"waits": [awaited(waited_s=5)]}, [], ["slow"], []),
        ({"waits": [awaited("query")]}, ["corosync-stalled"], [], []),
        ({"waits": [awaited("query"), awaited("tree") | {"kind": "backlog"}]}, ["backlog"], [], []),
        ({"database__behind_because": "the disk is full"}, [], ["database-behind"], []),
        ({"database__behind_s": 2.0}, [], [], []),
        ({"database__behind_s": 40.0}, [], ["disk-behind"], []),
        ({"disk_troubles_elsewhere": {"node2": ["refusing"]}}, [], ["disk-elsewhere"], []),
        ({"database__unsaved_trees": 1}, [], ["unsaved-tree"], []),
        ({"database__state": "refusing", "database__silent_s": 301.0}, ["disk-silent"], [], []),
        ({"locks__held": [lock(is_running=True)]}, [], [], []),
        ({"locks__held": [lock(is_running=False)]}, [], ["lock-holder-dead"], []),
        ({"locks__held": [lock(is_running=False, age_s=121)]}, [], [], ["lock-holder-dead"]),
        ({"locks__held": [lock(is_running=False, name="ha_agent_node1_lock")]}, [], [], []),
        ({"locks__held": [lock(is_running=False) | {"process": None}]}, [], [], ["lock-old"]),
        ({"writable": False}, ["unknown"], [], []),
        ({"mounted": False}, ["not-mounted"], [], []),
        ({"mounted": False, "mount_is_hidden": True}, ["mount-hidden"], [], []),
        ({"sync__mode": "start-sync"}, ["not-synced"], [], []),
        ({"sync__mode": "update"}, ["not-synced"], [], []),
        ({"sync__mode": "start"}, ["joining"], [], []),
        ({"sync__mode": "leave"}, ["leaving"], [], []),
        ({"sync__mode": "version-error"}, ["version"], [], []),
        ({"sync__mode": "error"}, ["out"], [], []),
        ({"cluster__tree_config_version": None}, [], ["corosync-conf-missing"], []),
        (IN_A_CLUSTER_ONCE, [], ["corosync-conf-missing"], []),
        (IN_A_CLUSTER_ONCE | {"forced_local": True}, [], [], ["local"]),
        ({"node": "node1.example.com"}, [], ["other-name"], []),
        ({"ipc_trouble": "another process"}, [], ["ipc"], []),
        ({"shared_memory_free_bytes": 4096}, [], ["ipc"], []),
        ({"tree__entries": 220_000}, [], ["near-limit"], []),
        ({"tree__bytes": 2**27}, [], ["near-limit"], []),
        ({"database__free_bytes": 1000}, [], ["disk-nearly-full"], []),
        ({"database__answers": False, "database__free_bytes": None}, [], ["disk-slow"], []),
        ({"waits": [awaited("status")]}, [], ["status-group"], []),
        ({"kept_trees": KEPT}, [], [], ["kept-trees"]),
        ({"left_out_journals": ["/config.db-redo.1"]}, [], ["left-out-journal"], []),
        ({"found_below_mount": ["/found-below-mount-1"]}, [], [], ["found-below-mount"]),
        ({"unshared_since": 5}, [], [], ["unshared"]),
        ({"restart_flag": True}, [], [], ["restart-flag"]),
        ({"debug": True}, [], [], ["debug"]),
    ],
    ids=str,
)
def test_each_fault_has_its_finding(changes, causes, concerns, notices):
    found = findings(status(**{"writable": not causes, **changes}), WORKS)
    assert [advice.code for advice in found.causes] == causes
    assert [advice.code for advice in found.concerns] == concerns
    assert [advice.code for advice in found.notices] == notices
    assert all(advice.commands or advice.recipe for advice in found.causes)
    assert found.is_healthy is (causes == concerns == [])


def test_no_quorum_finding_lists_missing_nodes_and_votes():
    cut_off = [member(1), member(2, in_ring=False), member(3, in_ring=False, votes=2)]
    state = status(writable=False, quorum__quorate=False, members=cut_off)
    [cause] = findings(state, LONELY).causes
    assert cause.code == "no-quorum"
    assert cause.sentence == "no quorum: this node sees 1 of 3 votes and needs 2"
    text = "\n".join(cause.details)
    assert "does not reach node2 (id 2, 1 vote)" in text
    assert "node3 (id 3, 2 votes)" in text
    assert "becomes writable once it gets 1 more vote from node2 or node3" in text
    assert "ssh 10.0.0.2 pmxcfs-ctl status" in cause.commands


def test_no_node_is_reported_present_without_the_node_list():
    state = status(writable=False, quorum__quorate=False, members=[])
    [cause] = findings(state, LONELY).causes
    assert "node list has not been read yet" in cause.details[-1]


def test_votes_come_from_the_configuration_when_corosync_cannot_be_asked():
    cut_off = [member(1), member(2, in_ring=False), member(3)]
    assert vote_counts(status(members=cut_off), CorosyncState("unknown")) == (2, 2, 3)
    assert vote_counts(status(members=cut_off), LONELY) == (1, 2, 3)


@pytest.mark.parametrize(
    ("corosync", "code", "command"),
    [
        (DEAD, "corosync-dead", "systemctl start corosync"),
        (HANGS, "corosync-hangs", "kill -CONT 11"),
    ],
)
@pytest.mark.parametrize("quorate", [True, False])
def test_unavailable_corosync_is_the_only_cause_regardless_of_daemon_state(
    corosync, code, command, quorate
):
    state = status(quorum__quorate=quorate, writable=quorate)
    state["sync"]["mode"] = "synced" if quorate else "start"
    [cause] = findings(state, corosync).causes
    assert cause.code == code
    assert command in cause.commands


def test_lost_connection_is_reported_with_its_reason():
    trouble = {"service": "quorum", "trouble": "it broke", "since_s": NOW_S - 3}
    state = status(writable=False, quorum__quorate=False, corosync=[trouble])
    causes = findings(state, CorosyncState("unknown")).causes
    assert [cause.code for cause in causes] == ["corosync-connection", "no-quorum"]
    assert causes[0].details == ("quorum: it broke, for 3 s",)


def test_startup_wait_reports_the_awaited_daemon():
    state = status(writable=False, quorum__quorate=False, waits=[awaited("arrival")])
    state["members"][2]["in_group"] = False
    (cause,) = findings(state, WORKS).causes
    assert cause.code == "looking-around"
    assert "is waiting for pmxcfs on node3" in cause.sentence
    assert "ssh 10.0.0.3 pmxcfs-ctl status" in cause.commands


def test_node_with_new_database_reports_nodes_that_may_have_more_changes():
    members = [member(1), member(2), member(3, was_in_sync=False)]
    (notice,) = findings(status(members=members), WORKS).notices
    assert notice.sentence.startswith("node3 may have changes that this node lacks")


def test_hung_peer_is_reported_with_a_command_to_inspect_it():
    state = status(writable=False, waits=[awaited()])
    state["sync"]["mode"] = "start-sync"
    state["members"][2]["awaited"] = True
    found = findings(state, WORKS)
    assert "waiting for node3 (id 3, pid 42) for 5 s" in found.causes[0].details[0]
    assert "ssh 10.0.0.3 pmxcfs-ctl status" in found.causes[0].commands
    assert "its pmxcfs has not sent its state" in found.concerns[0].details[0]


@pytest.mark.parametrize(
    ("state", "code", "word"),
    [
        ("waiting", "database-waits", "fuser"),
        ("refusing", "database-refuses", "fuser"),
        ("failed", "database-failed", "dmesg"),
    ],
)
def test_unwritable_database_is_reported_with_its_reason(state, code, word):
    value = status(writable=False, database__state=state, database__reason="disk is full")
    value["sync"]["mode"] = {"failed": "error", "refusing": "leave"}.get(state, "synced")
    [cause] = findings(value, WORKS).causes
    assert cause.code == code
    assert "disk is full" in cause.details
    assert any(word in command for command in cause.commands)


def test_advice_for_failed_database_in_a_cluster_is_to_resynchronise():
    [cause] = findings(status(writable=False, database__state="failed"), WORKS).causes
    assert cause.recipe is Recipe.TAKE_OTHERS_COPY


def test_advice_for_failed_standalone_database_saves_the_in_memory_tree():
    value = status(writable=False, database__state="failed", **ALONE)
    [cause] = findings(value, WORKS).causes
    assert cause.fix.startswith("cp -r /etc/pve /root/")
    value["database"]["rescued"] = "/x/config.db.lost-20260101T000000"
    [cause] = findings(value, WORKS).causes
    assert "/x/config.db.lost-20260101T000000" in cause.details[-1]
    assert cause.recipe is Recipe.RESTORE_DATABASE


@pytest.mark.parametrize(
    ("versions", "recipe"),
    [
        ((3, 3, 3), None),
        ((3, 3, 2), Recipe.NOT_LOADED),
        ((2, 3, 3), Recipe.RESTORE_CONF),
    ],
)
def test_versions_of_corosync_conf_that_differ_are_a_concern(versions, recipe):
    keys = ("tree_config_version", "host_config_version", "config_version")
    value = status()
    value["cluster"].update(zip(keys, versions, strict=True))
    found = findings(value, WORKS).concerns
    assert [each.recipe for each in found] == ([recipe] if recipe else [])


@pytest.mark.parametrize(
    ("conf", "words"),
    [
        ({"tree_config_version": 0, "tree_flaw": None}, "it has no config_version"),
        ({"tree_config_version": 2, "tree_flaw": "it is UTF-16"}, "not used: it is UTF-16"),
    ],
)
def test_refused_corosync_conf_is_reported_with_its_problem(conf, words):
    conf = conf | {"host_config_version": 1}
    [concern] = findings(status(corosync_conf=conf), WORKS).concerns
    assert concern.code == "corosync-conf-refused"
    assert words in concern.sentence
    assert "pmxcfs-ctl cluster edit" in concern.commands


def test_invalid_host_file_is_reported_with_the_dead_corosync():
    conf = {"tree_config_version": 1, "host_config_version": 1, "host_flaw": "its lines end in CR"}
    state = status(corosync_conf=conf, quorum__quorate=False, writable=False)
    [cause] = findings(state, DEAD).causes
    assert "its lines end in CR" in cause.details[0]


@pytest.mark.parametrize(
    ("ahead_s", "sentence"),
    [
        ((None, 1, -3), None),
        ((None, 0, -54 * 31_557_600), "the clock of node3 is 54 years 0 d behind"),
        ((None, 3600, 3601), "the clock of node1 is 1 h 0 min behind"),
        ((None, 3600, None), "the clocks of node1 and node2 differ by 1 h 0 min"),
    ],
)
def test_clock_skew_is_reported_on_every_node(ahead_s, sentence):
    nodes = [member(number, clock_ahead_s=s) for number, s in enumerate(ahead_s, start=1)]
    found = findings(status(members=nodes), WORKS).concerns
    assert [concern.sentence for concern in found] == ([] if sentence is None else [sentence])


@pytest.mark.parametrize("is_new", [False, True])
def test_standalone_node_with_new_database_is_advised_to_restore_the_kept_tree(
    is_new,
):
    kept = "/var/lib/pve-cluster/config.db.lost-20261122T203000"
    state = status(**ALONE, kept_trees=[kept], database__was_new_beside_kept_trees=is_new)
    found = findings(state, WORKS)
    assert [each.recipe for each in found.concerns] == [Recipe.RESTORE_DATABASE] * is_new


def test_removed_node_reports_only_that_it_is_not_in_the_cluster():
    state = status(node_id=4, quorum__quorate=False, members=[member(2), member(3)], writable=False)
    assert [cause.code for cause in findings(state, LONELY).causes] == ["not-in-the-cluster"]


def test_missing_nodes_and_zero_vote_margin_are_a_concern():
    state = status(members=[member(1), member(2), member(3, in_ring=False)])
    corosync = CorosyncState("works", 11, votes={"expected": 3, "present": 2, "needed": 2})
    found = findings(state, corosync)
    assert found.causes == ()
    [concern] = found.concerns
    assert concern.code == "members-missing"
    assert "if one more vote is lost" in concern.details[-1]


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"in_ring": False}, "cannot reach it"),
        ({"in_group": False}, "its pmxcfs is not running"),
        ({"awaited": True}, "has not sent its state"),
        ({"in_status_group": False}, "are missing"),
        ({}, ""),
    ],
)
def test_each_member_problem_has_a_description(changes, word):
    other = member(2, **changes)
    text = problem_of(other, status(members=[member(1), other]))
    assert (word in text) if word else text == ""


def test_node_outside_the_group_does_not_blame_its_peers():
    others = [member(2, in_group=False), member(3, in_group=False)]
    state = status(members=[member(1, in_group=False), *others])
    assert [problem_of(other, state) for other in others] == ["", ""]
    blind = status(members=[member(each, in_ring=False, in_group=False) for each in (1, 2)])
    assert "no information from its own corosync" in problem_of(blind["members"][1], blind)


@pytest.mark.parametrize("changes", [{}, ALONE])
def test_guests_of_a_renamed_or_removed_host_are_reported(changes):
    found = findings(status(**changes, guests={"node1": 2, "old name": 1}), WORKS)
    assert found.is_healthy
    [notice] = found.notices
    assert "1 guest assigned to old name" in notice.sentence
    assert notice.commands[0] == "ls '/etc/pve/nodes/old name'/*/*.conf"


def test_standalone_node_needs_neither_quorum_nor_corosync():
    state = status(mode="standalone", members=[], cluster=None)
    assert findings(state, DEAD).is_healthy


def test_quorumtool_output_is_parsed_and_incomplete_output_ignored():
    text = "Expected votes:   3\nHighest expected: 3\nTotal votes:      2\nQuorum:           2  \n"
    assert votes_in(text) == {"expected": 3, "present": 2, "needed": 2}
    assert votes_in("Cannot initialize QUORUM service\n") is None


def test_unresponsive_member_is_reported_while_all_are_in_sync():
    state = status(members=[member(1), member(2), member(3, answers=False)])
    found = findings(state, WORKS)
    assert found.causes == ()
    [concern] = found.concerns
    assert concern.sentence == "some nodes do not take part in replication: node3"
    assert "its pmxcfs does not answer: the daemon is hanging" in concern.details[0]
    assert "ssh 10.0.0.3 pmxcfs-ctl status" in concern.commands


def test_unqueryable_member_is_reported_when_its_metrics_stop():
    late = [member(1), member(2, answers=None, metrics_age_s=50)]
    [notice] = findings(status(members=late), WORKS).notices
    assert notice.code == "silent"
    assert "node2 has sent no metrics for 50 s" in notice.sentence


@pytest.mark.parametrize(
    "changes",
    [
        {"answers": True, "metrics_age_s": 500},
        {"answers": None, "metrics_age_s": 20},
        {"answers": None, "metrics_age_s": None},
        {"answers": None, "metrics_age_s": 500, "in_group": False, "in_ring": False},
    ],
)
def test_stale_metrics_are_ignored_for_responsive_or_absent_members(changes):
    state = status(members=[member(1), member(2, **changes)])
    assert findings(state, WORKS).notices == ()


def test_slow_pending_fsync_is_a_concern():
    wait = {**awaited("fsync", 3.0), "callers": 2}
    [concern] = findings(status(waits=[wait]), WORKS).concerns
    assert concern.sentence.startswith("2 callers blocked in fsync")
    assert "node3 (id 3, pid 42)" in concern.details[0]
    assert findings(status(waits=[{**wait, "waited_s": 0.2}]), WORKS).concerns == ()


def test_unmerged_changes_are_a_concern_until_merged():
    began_s = int(time.mktime((2026, 1, 2, 12, 4, 0, 0, 0, -1)))
    tree = {"path": "/db.lost-1", "began_s": began_s, "ended_s": began_s + 1620, "is_merged": False}
    found = findings(status(kept_trees=["/db.lost-1"], lost_trees=[tree]), WORKS)
    (concern,) = found.concerns
    assert concern.sentence == (
        "node1 has changes that the cluster does not have (made from 2026-01-02 12:04 to "
        "2026-01-02 12:31): run pmxcfs-ctl merge"
    )
    assert found.notices == ()
    tree["is_merged"] = True
    assert findings(status(kept_trees=["/db.lost-1"], lost_trees=[tree]), WORKS).is_healthy


def test_changes_that_wait_for_the_disk_come_with_a_remedy():
    [cause] = findings(status(writable=False, database__state="waiting"), WORKS).causes
    assert "if a program is locking the database" in cause.details[-1]


def test_a_full_zfs_is_checked_with_its_own_tool():
    state = status(writable=False, database__state="refusing", database__free_bytes=0)
    [cause] = findings(state, WORKS, file_system="zfs").causes
    assert "snapshots" in cause.details[-1]
    assert cause.checks == ("zfs list -o space,quota,refquota",)


@pytest.mark.parametrize(
    "changes",
    [{"database__behind_s": 40.0}, {"forced_local": True}, {"cluster__tree_config_version": None}],
)
def test_a_daemon_that_would_not_return_as_it_is_is_not_restarted(changes):
    assert findings(status(mounted=False), WORKS).causes[0].fix == "systemctl restart pve-cluster"
    assert not findings(status(mounted=False, **changes), WORKS).causes[0].fix


def test_a_daemon_outside_the_group_may_be_running():
    members = [member(1), member(2), member(3, in_group=False)]
    assert "has left the process group" in problem_of(members[2], status(members=members))


def test_a_synchronisation_that_has_just_begun_blames_no_node():
    state = status(writable=False, waits=[awaited(waited_s=0.1)], sync__mode="start-sync")
    state["members"][2]["awaited"] = True
    found = findings(state, WORKS)
    assert "restart" not in str(found.causes[0])
    assert not found.concerns
