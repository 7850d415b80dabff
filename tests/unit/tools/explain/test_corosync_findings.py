"""Diagnosis of problems that are caused by corosync or its configuration."""

import pytest

from pmxcfs.core.advice import Recipe
from pmxcfs.core.corosync_conf.parser import Host
from pmxcfs.core.corosync_conf.this_host import missing_on_host
from pmxcfs.tools.explain.facts import START_S_MAX, CorosyncState, Network
from pmxcfs.tools.system.logs import LogLine
from tests.unit.tools.reports import DEAD, LONELY, NOW_S, WORKS, findings, member, status

SOUND = {
    "tree_config_version": 1,
    "tree_flaw": None,
    "host_config_version": 1,
    "host_flaw": None,
}


def found(corosync=WORKS, *, absent=(), **conf):
    members = [member(number, in_ring=number not in absent) for number in (1, 2, 3)]
    is_well = not absent
    state = status(members=members, corosync_conf=SOUND | conf, writable=is_well)
    state["quorum"]["quorate"] = is_well
    return findings(state, corosync)


def commands(findings):
    every = (*findings.causes, *findings.concerns, *findings.notices)
    return "\n".join(line for advice in every for line in advice.commands)


def test_forcing_quorum_is_not_advised_if_other_nodes_may_be_quorate():
    cut_off = found(LONELY, absent=(2, 3))
    assert not cut_off.causes[0].has_step
    assert "may be working without this node" in "\n".join(cut_off.causes[0].details)
    two = [member(1), member(2, in_ring=False)]
    state = status(members=two, writable=False, quorum__quorate=False, cluster__votes_needed=2)
    votes = {"expected": 2, "present": 1, "needed": 2}
    [cause] = findings(state, CorosyncState("works", 11, votes=votes)).causes
    assert (cause.recipe, cause.choices) == (None, (Recipe.MAJORITY_DEAD,))


def test_a_node_that_waits_for_all_is_shown_the_way_out():
    votes = {"expected": 3, "present": 2, "needed": 2}
    [cause] = found(CorosyncState("works", votes=votes, flags=("WaitForAll",)), absent=(3,)).causes
    assert "wait_for_all" in cause.sentence
    assert cause.choices == (Recipe.MAJORITY_DEAD,)


@pytest.mark.parametrize(
    ("device", "fix"), [("stopped", "systemctl start corosync-qdevice"), ("failed", "")]
)
def test_a_qdevice_is_started_before_quorum_is_forced_unless_that_has_failed(device, fix):
    corosync = CorosyncState("works", votes=LONELY.votes, device=device)
    [cause] = found(corosync, absent=(2, 3), has_device=True).causes
    assert cause.fix == fix
    assert bool(cause.choices) != bool(fix)


def test_a_corosync_that_has_just_started_is_waited_for():
    for age_s, code in ((1.0, "corosync-starts"), (START_S_MAX + 1, "no-quorum")):
        corosync = CorosyncState("works", 11, votes=LONELY.votes, age_s=age_s)
        [cause] = found(corosync, absent=(1, 2, 3)).causes
        assert cause.code == code
        assert "node1" not in "\n".join(cause.details), "no node is out of its own reach"


def test_changed_host_address_is_reported():
    [cause] = found(LONELY, absent=(2, 3), absent_addresses=["10.97.0.3"]).causes
    assert cause.code == "other-address"
    assert "corosync.conf lists 10.97.0.3 for this node" in cause.sentence


def test_qdevice_without_a_vote_is_reported_with_its_consequence():
    votes = {"expected": 3, "present": 2, "needed": 2}
    members = [member(1), member(2)]
    state = status(members=members, corosync_conf=SOUND | {"has_device": True})
    [concern] = findings(state, CorosyncState("works", 11, votes=votes)).concerns
    assert concern.sentence == "the quorum device (QDevice) is not casting a vote"
    assert concern.details[0] == "if node2 fails, this node becomes read-only"
    votes["present"] = 3
    assert findings(state, CorosyncState("works", 11, votes=votes, device_votes=1)).is_healthy


def test_refused_configuration_is_reported_with_lines_and_remedies():
    problem = {"line": 25, "sentence": "nodeid 2 is also used by node2", "remedy": "write 3"}
    refused = {"draft": "corosync.conf.new", "time_s": NOW_S - 60, "problems": [problem]}
    result = found(refused=refused)
    assert result.is_healthy, "the text in use is sound"
    [notice] = result.notices
    assert "was refused 1 min 0 s ago" in notice.sentence
    assert notice.details[0] == "line 25: nodeid 2 is also used by node2; write 3"


def test_removed_temporary_file_is_not_mentioned():
    refused = {"draft": "new", "time_s": NOW_S, "problems": [], "has_draft": False}
    assert found(refused=refused).notices[0].details == ()


def test_a_node_without_corosync_asks_whether_the_others_run():
    [cause] = found(DEAD, absent=(1, 2, 3), host_flaw="line 3: no").causes
    assert cause.choices == (Recipe.COPY_COROSYNC_FILES, Recipe.EDIT_HOST_CONF)


def test_unused_invitation_is_not_a_missing_node():
    invited = member(4, in_ring=False, in_group=False, votes=0, is_invited=True)
    result = findings(status(members=[member(1), member(2), member(3), invited]), WORKS)
    assert result.is_healthy
    assert [notice.code for notice in result.notices] == ["invited"]


def test_copied_configuration_of_another_cluster_yields_advice_to_join():
    problem = {"line": None, "sentence": "this host is not in a cluster", "remedy": "join"}
    refused = {"draft": "new", "time_s": NOW_S, "problems": [problem], "is_anothers": True}
    [notice] = found(refused=refused).notices
    assert "another cluster" in notice.sentence
    assert notice.recipe is Recipe.FORM_CLUSTER


def test_edited_host_file_is_reported_before_it_is_replaced():
    [concern] = found(differences=["totem.token: 5000, not 1000"]).concerns
    assert concern.code == "corosync-conf-edited"
    assert "totem.token: 5000, not 1000" in concern.details


def test_an_invalid_tree_configuration_is_corrected_with_the_checking_editor():
    [concern] = found(tree_config_version=2, tree_flaw="line 3: no").concerns
    assert "line 3: no" in concern.sentence
    assert concern.fix == "pmxcfs-ctl cluster edit"


def test_advice_copies_a_newer_host_file_into_the_tree():
    state = status(corosync_conf=SOUND | {"host_config_version": 2}, cluster__config_version=2)
    [concern] = findings(state, WORKS).concerns
    assert concern.recipe is Recipe.RESTORE_CONF


def test_debian_sample_configuration_is_reported():
    [concern] = found(tree_config_version=0, is_sample=True).concerns
    assert "Debian's sample" in concern.sentence
    alone = found(tree_config_version=None, is_sample=True)
    assert alone.is_healthy, "as on each host where corosync was just installed"
    assert [notice.code for notice in alone.notices] == ["sample"]


@pytest.mark.parametrize("name", ["$(touch /x)", "-oProxyCommand=touch /x", "a; b"])
def test_node_names_cannot_inject_shell_commands(name):
    hostile = [member(1), member(2, in_ring=False, name=name, ip=name), member(3, in_ring=False)]
    state = status(members=hostile, writable=False, quorum__quorate=False)
    for corosync in (LONELY, DEAD):
        for line in commands(findings(state, corosync)).splitlines():
            safe = line.replace(f"-- '{name}'", "").replace(f"'{name}'", "")
            assert name not in safe, line


@pytest.mark.parametrize("host_version", [1, 2])
def test_corosync_that_never_ran_has_no_version_mismatch(host_version):
    conf = SOUND | {"host_config_version": host_version}
    state = status(writable=False, cluster=None, members=[], corosync_conf=conf)
    result = findings(state, DEAD)
    assert Recipe.NOT_LOADED not in [each.recipe for each in result.concerns]
    assert not [line for each in result.concerns for line in each.details if "None" in line]


@pytest.mark.parametrize(
    ("node_count", "host_version", "recipe"),
    [
        (3, 1, None),
        (3, 2, None),
        (1, 2, Recipe.EDIT_HOST_CONF),
    ],
)
def test_a_corosync_that_has_rejected_its_file_is_not_just_started_again(
    node_count, host_version, recipe
):
    def cause(*texts):
        members = [member(number + 1, in_ring=False) for number in range(node_count)]
        conf = SOUND | {"host_config_version": host_version}
        state = status(members=members, corosync_conf=conf, writable=False)
        network = Network(NOW_S, log=[LogLine(NOW_S, "corosync", text) for text in texts])
        return findings(state, DEAD, network=network).causes[0]

    error = "parser error: /etc/corosync/corosync.conf:5: Invalid crypto model. Should be nss"
    assert cause(error).recipe == recipe
    assert "corosync.conf:5: Invalid crypto model" in cause(error).details[0]
    started = "[MAIN  ] Corosync Cluster Engine 3.1.7 starting up"
    assert cause(error, started).fix == "systemctl start corosync"
    assert cause(error, "[SERV  ] Unloading", "[MAIN  ] exiting").fix == "systemctl start corosync"


def test_a_dead_corosync_is_not_asked_to_reload():
    result = found(DEAD, absent=(1, 2, 3), tree_config_version=9, host_config_version=9)
    assert [cause.code for cause in result.causes] == ["corosync-dead"]
    assert not result.concerns


def test_a_starting_corosync_does_not_promise_quorum():
    corosync = CorosyncState("works", 11, votes=LONELY.votes, age_s=1.0)
    [cause] = found(corosync, absent=(2, 3)).causes
    assert "if corosync finds enough" in cause.details[0]


@pytest.mark.parametrize(("host_version", "words"), [(1, "was removed in version 2"), (3, "again")])
def test_a_node_that_is_listed_again_is_not_called_removed(host_version, words):
    conf = {"tree_config_version": 2, "host_config_version": host_version, "lists_this_host": False}
    state = status(corosync_conf=SOUND | conf, writable=False, quorum__quorate=False)
    network = Network(hosts=[Host("node1", 1, ("10.0.0.1",))])
    [cause] = findings(state, LONELY, network=network).causes
    assert words in cause.sentence


def test_missing_authkey_yields_advice_to_copy_it(tmp_path):
    [lack] = map(str, missing_on_host(b"totem {\n  secauth: on\n}\n", tmp_path))
    [cause] = found(DEAD, absent=(1, 2, 3), lack=lack).causes
    assert "copy the cluster's key to that path" in cause.details[0]
    assert "keygen" not in cause.details[0]


def test_a_majority_that_expects_fewer_votes_has_no_forced_quorum():
    members = [member(number, in_ring=number <= 3) for number in range(1, 6)]
    assert [each.code for each in findings(status(members=members), WORKS).concerns] == [
        "members-missing"
    ]


def test_a_young_corosync_that_has_lost_nodes_is_not_looking_for_them():
    corosync = CorosyncState("works", 11, votes=LONELY.votes, age_s=5.0, has_lost_nodes=True)
    assert [each.code for each in found(corosync, absent=(2, 3)).causes] == ["no-quorum"]


@pytest.mark.parametrize(("state", "option"), [("masked", ""), ("masked-runtime", "--runtime ")])
def test_a_masked_corosync_is_unmasked_before_its_start(state, option):
    [cause] = found(CorosyncState("dead", unit_file=state), absent=(1, 2, 3)).causes
    assert cause.fix == f"systemctl unmask {option}corosync && systemctl start corosync"
