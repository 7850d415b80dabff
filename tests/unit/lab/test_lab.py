"""The lab's logic, on a fake provider that only records its calls."""

import re

import pytest
from pmxcfs_lab import Completed, Lab, LabWarning, LockClients
from pmxcfs_lab.cluster import observing
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.catalogue import from_words
from pmxcfs_lab.host.record import LabRecord
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.testinfra_backend import connect_all

from tests.unit.lab.fake_provider import PLAN, FakeProvider, fake_lab


@pytest.fixture
def database(tmp_path):
    path = tmp_path / "config.db"
    path.write_bytes(b"SQLite format 3\0 and so on")
    return path


def test_node_with_given_database_starts_standalone_to_get_corosync_conf(lab, database):
    lab.up(PLAN, {"node1": database})
    assert lab.provider.asked[5:9] == [
        "exec node1 /var/lib/pve-cluster/config.db",
        "start node1 pmxcfs -l",
        "exec node1 /etc/pve/corosync.conf",
        "SIGTERM node1 pmxcfs",
    ]


def test_standalone_nodes_start_no_corosync_and_keep_their_tree(lab, database):
    lab.up(make_plan("lab", 2, local=True), {"node1": database})
    assert lab.provider.asked[1] == "exec node1 /var/lib/pve-cluster/config.db"
    assert {*lab.provider.asked[2:]} == {"start node1 pmxcfs -l", "start node2 pmxcfs -l"}


def test_a_second_up_with_another_plan_is_refused_and_changes_nothing(lab):
    lab.up(PLAN)
    lab.provider.asked.clear()
    with pytest.raises(LabError, match="already exists"):
        lab.up(make_plan("lab", 3))
    assert lab.provider.asked == []


def test_a_database_for_a_lab_that_exists_is_refused(lab, database):
    lab.up(PLAN)
    with pytest.raises(LabError, match="Only a new lab can start"):
        lab.up(PLAN, {"node1": database})


def test_missing_prerequisites_are_reported_before_anything_is_built(lab, layout):
    lab.provider.lacking = [("corosync", "run `apt-get install corosync`")]
    with pytest.raises(LabError) as caught:
        lab.up(PLAN)
    assert str(caught.value) == "A lab needs corosync: run `apt-get install corosync`."
    assert not layout.state.exists()


def test_daemon_exit_is_reported_immediately(lab):
    lab.provider.exits.add("node2")
    with pytest.raises(LabError, match="node2: corosync exited 255"):
        lab.up(PLAN)


@pytest.mark.parametrize("content", [b"", b"-- a dump\n"])
def test_invalid_database_is_refused_before_anything_is_built(lab, tmp_path, content):
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(LabError):
        lab.up(PLAN, {"node1": path})
    assert lab.provider.asked == []


def test_only_if_orphaned_keeps_a_lab_with_a_live_owner(lab, layout):
    lab.up(PLAN, is_owned=True)
    another = fake_lab(layout)
    assert not another.down(only_if_orphaned=True)
    assert layout.record.exists()
    lab.down()


def test_an_orphan_is_removed(layout):
    LabRecord(PLAN, "paper", is_complete=True, is_owned=True).write(layout.record)
    assert fake_lab(layout).down(only_if_orphaned=True)


def test_services_are_stopped_in_reverse(lab):
    lab.up(PLAN)
    lab.provider.asked.clear()
    lab.stop("node2")
    assert lab.provider.asked == ["SIGTERM node2 pmxcfs", "SIGTERM node2 corosync"]


def test_action_on_an_unknown_node_is_refused(lab):
    lab.up(PLAN)
    with pytest.raises(LabError, match="no node7"):
        lab.kill("node7")


def test_more_nodes_than_the_provider_has_are_refused(lab):
    with pytest.raises(LabError, match="paper supports at most 5 nodes"):
        lab.up(make_plan("lab", 6))


@pytest.mark.parametrize("options", [Options(links=2), Options(switch=True)])
def test_option_unsupported_by_the_provider_is_refused(lab, options):
    with pytest.raises(LabError, match="Only the namespaces provider supports"):
        lab.up(make_plan("lab", 2, options=options))
    assert lab.provider.asked == []


@pytest.mark.parametrize(("token_ms", "links"), [(1, 1), (1000, 0), (1000, 3)])
def test_invalid_options_are_refused(token_ms, links):
    with pytest.raises(LabError):
        Options(token_ms=token_ms, links=links)


def test_adding_and_removing_nodes_keeps_their_order():
    five = make_plan("lab", 4, network="10.97.7").with_node("node7")
    assert five.names == ("node1", "node2", "node3", "node4", "node7")
    assert five.address("node7") == "10.97.7.7"
    assert five.without_node("node2").names == ("node1", "node3", "node4", "node7")
    with pytest.raises(LabError, match="already"):
        five.with_node("node7")
    with pytest.raises(LabError, match="last node"):
        make_plan("lab", 1).without_node("node1")


def test_unsupported_resize_is_refused_and_changes_nothing(lab):
    lab.up(PLAN)
    lab.provider.asked.clear()
    with pytest.raises(LabError, match="cannot join or leave"):
        lab.join("node3")
    with pytest.raises(LabError, match="cannot join or leave"):
        lab.remove("node2")
    assert lab.provider.asked == []


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda lab: lab.stop("node1", ["pve-cluster"]), 'no service "pve-cluster"'),
        (lambda lab: lab.kill("node1", "pve-cluster"), 'no service "pve-cluster"'),
        (lambda lab: lab.kill("1", "2"), 'several nodes as "1,2"'),
        (lambda lab: lab.signal(1, "pmxcfs", "STOP"), "not the name of a signal"),
        (lambda lab: lab.run("1,2", "ls"), "only one is possible"),
        (lambda lab: lab.run(1, ["ls", "-l"]), "each argument separately"),
        (lambda lab: lab.run(1), "not a command"),
        (lambda lab: lab.write(1, "/etc/pve/a", 5), "text or bytes"),
        (lambda lab: lab.wait(within_s="5s"), "within_s must be a number"),
        (lambda lab: lab.wait([]), "is empty"),
        (lambda lab: lab.wait_for_quorum_loss([]), "is empty"),
        (lambda lab: lab.wait_for_log(1, ""), "does not select"),
        (lambda lab: lab.fault("isolat", node=1), 'Did you mean "isolate"'),
        (lambda lab: lab.fault("isolate node 2"), '"node" is not FIELD=VALUE'),
        (lambda lab: lab.fault("isolate", nodes="1,2"), 'no field "nodes"'),
        (lambda lab: lab.fault("isolate", node=3), "no node3"),
        (lambda lab: lab.fault("partition", groups="1,2"), "affect no link"),
        (lambda lab: lab.fault("disk_full", node=1), "has no simulated disks"),
        (lambda lab: lab.fault(print), "is not a fault"),
        (lambda lab: lab.recover(1, 2), "2 is not a file's path"),
        (lambda lab: lab.recover("1,2"), "has an intact tree"),
        (lambda lab: lab.recover(1, "/nonexistent"), "no file /nonexistent"),
        (lambda lab: LockClients(lab, "1,2").longest_gaps(), "have not started"),
        (lambda lab: LockClients(lab, 1).wait(2), "node2 has no client"),
        (lambda lab: lab.wait("1,x"), "is not a node"),
        (lambda lab: lab.wait(["node3"]), "has no node3"),
        (lambda lab: lab.partition(["node1"], "1,2"), "on two sides"),
    ],
)
def test_api_misuse_is_reported_immediately(lab, mistake, words):
    lab.up(PLAN)
    with pytest.raises(LabError, match=words):
        mistake(lab)


@pytest.mark.parametrize("nodes", ["1,2", "node1, node2", ["node1", "2"], (1, 2)])
def test_nodes_are_given_as_a_string_or_a_list(lab, nodes):
    lab.up(PLAN)
    lab.wait(nodes)
    assert [row.name for row in lab.statuses(nodes)] == ["node1", "node2"]
    with pytest.warns(LabWarning, match="cuts no link"):
        assert lab.partition(nodes) == (("node1", "node2"),)
    for act, word in ((lab.kill, "SIGKILL"), (lab.start, "start"), (lab.stop, "SIGTERM")):
        lab.provider.asked.clear()
        act(nodes, "pmxcfs")
        assert sorted(lab.provider.asked) == [f"{word} node1 pmxcfs", f"{word} node2 pmxcfs"]


@pytest.mark.parametrize("node", ["node2", "2", 2])
def test_one_node_is_given_by_name_or_number(lab, node):
    lab.up(make_plan("lab", 2, {node: "/other"}))
    hosts = connect_all(lab)
    assert lab.plan.node("node2").binary == "/other"
    assert hosts[node] is hosts.get(node) is hosts["node2"]
    assert lab.attach_argv(hosts[node], ["ls"]) == ["enter", "node2", "ls"]
    with pytest.raises(KeyError, match="has no node7"):
        hosts[7]


@pytest.mark.parametrize(
    ("question", "words"),
    [(lambda lab: lab.fenced(), "no watchdog"), (lambda lab: lab.trees_are_equal(1), "nothing")],
)
def test_a_question_that_the_lab_cannot_answer_warns_at_the_callers_line(lab, question, words):
    lab.up(PLAN)
    with pytest.warns(LabWarning, match=words) as warned:
        question(lab)
    assert warned[0].filename == __file__


def test_a_failed_command_is_false_and_a_shell_line_is_not_taken_for_one(lab, monkeypatch):
    lab.up(PLAN)
    assert lab.exec(1, "true") and connect_all(lab)[1].run("true")  # noqa: PT018
    monkeypatch.setattr(lab.provider, "exec", lambda *_, **__: Completed(127, b"", b""))
    assert not lab.exec(1, "missing")
    assert not connect_all(lab)[1].run("missing")
    with pytest.raises(LabError, match="Pass each argument separately"):
        lab.exec(1, "ls -l")


def test_up_fails_if_a_service_of_the_image_has_failed_unless_it_may(lab, monkeypatch):
    monkeypatch.setattr("pmxcfs_lab.cluster.observing.RESTARTED_WITHIN_S", 0)
    monkeypatch.setattr(lab.provider, "failed_services", lambda _: ["pveproxy.service"])
    with pytest.raises(LabError, match=r"node1: pveproxy\.service has failed"):
        lab.up(PLAN)
    monkeypatch.setenv("PMXCFS_LAB_MAY_FAIL", "pveproxy")
    lab.up(PLAN)


def test_a_wait_rarely_asks_corosync_but_needs_its_answer(lab, monkeypatch):
    lab.up(PLAN)
    send, asked = lab.provider.send, []

    def lose_quorum_with_a_hung_corosync(node, socket, request, within_s):
        asked.append(request.get("with_corosync", True))
        seen = send(node, socket, request, within_s)
        daemon = seen["daemon"] | {"quorate": len(asked) < 4}
        return seen | {"corosync": not asked[-1], "daemon": daemon}

    monkeypatch.setattr(lab.provider, "send", lose_quorum_with_a_hung_corosync)
    monkeypatch.setattr(observing, "COROSYNC_POLL_S", 3600)
    lab.wait_for_quorum_loss(1)
    assert asked == [True, False, False, False, True]
    with pytest.raises(LabError, match="node1: corosync no answer"):
        lab.wait(within_s=0.3)


def test_each_wait_for_a_log_line_needs_a_new_line(lab, monkeypatch, tmp_path):
    log, line = tmp_path / "log", "node lost quorum\n"
    log.write_text(line)
    monkeypatch.setattr(lab.provider, "logs", lambda _: {"pmxcfs": log})
    lab.up(PLAN)
    for count in (2, 3):
        with pytest.raises(LabError, match="only lines from before"):
            lab.wait_for_log(1, "lost quorum", within_s=0)
        log.write_text(line * count)
        assert lab.wait_for_log(1, "lost quorum", within_s=0) == line.strip()
    assert lab.wait_for_log(1, re.compile(r"l.st"), within_s=0)


def test_a_with_block_removes_only_a_lab_that_it_created(layout):
    with fake_lab(layout) as creator:
        creator.up(PLAN)
        with fake_lab(layout) as visitor:
            visitor.up(PLAN)
        assert layout.record.exists()
    assert not layout.state.exists()


def test_ctrl_c_during_a_repair_keeps_the_lab(lab, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    lab.up(PLAN)
    monkeypatch.setattr(lab.provider, "make_nodes", interrupt)
    with pytest.raises(KeyboardInterrupt):
        lab.up(PLAN)
    assert lab.existing_plan() == PLAN


@pytest.mark.parametrize(
    ("kind", "field", "count"), [("isolate", "node=2", 2), ("link_quality", "loss=0.5", 1)]
)
def test_the_groups_show_a_partition_that_a_fault_made(lab, kind, field, count):
    lab.up(PLAN)
    from_words(kind, [field]).inject(lab)
    assert len(lab.groups()) == count


def test_a_strict_lab_is_refused_if_its_daemon_accepts_every_chmod(lab):
    with pytest.raises(LabError, match="node1 does not run with --strict"):
        lab.up(make_plan("lab", 2, options=Options(strict=True)))


def test_a_provider_of_images_need_not_have_root_disks(lab):
    lab.provider.capabilities = {Capability.IMAGES}
    lab.check(make_plan("lab", 1, options=Options(image="its-own")))
    with pytest.raises(LabError, match="supports --root-disk"):
        lab.check(make_plan("lab", 1, options=Options(image="its-own", root_disk=True)))


def test_resizing_a_partitioned_lab_is_refused_and_changes_nothing(lab, monkeypatch):
    monkeypatch.setattr("pmxcfs_lab.cluster.observing.wait", lambda *_, **__: None)
    lab.provider.capabilities = {Capability.RESIZE}
    lab.up(make_plan("lab", 3))
    lab.partition("3")
    lab.provider.asked.clear()
    for resize, node in ((lab.join, "4"), (lab.remove, "1")):
        with pytest.raises(LabError, match="partitioned"):
            resize(node)
    assert lab.provider.asked == []


def test_a_second_up_names_the_settings_that_differ(lab):
    lab.up(PLAN)
    with pytest.raises(LabError, match=r"settings \(crypto: False\)"):
        lab.up(make_plan("lab", 2, options=Options(crypto=True)))


def test_a_strict_lab_refuses_a_daemon_that_ignores_chmod():
    with pytest.raises(LabError, match="cannot be combined"):
        Options(strict=True, daemon=("--ignore-chmod",))


def test_a_wait_across_a_partition_fails_although_no_node_has_noticed_it(lab):
    lab.up(PLAN)
    lab.partition(1)
    with pytest.raises(LabError, match="has partitioned node1 from node2"):
        lab.wait()
    lab.heal()
    lab.wait()


def test_up_says_which_nodes_do_not_get_the_daemons_options(layout):
    said = []
    plan = make_plan("lab", 2, {1: "/other"}, options=Options(daemon=("--history", "5")))
    Lab(layout, [FakeProvider(layout)], said.append).up(plan)
    assert "--history 5 are not passed to the other binary on node1" in said[0]
