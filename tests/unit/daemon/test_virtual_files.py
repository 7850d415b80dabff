"""The exact content of the virtual files, and the status line."""

import json

import pytest

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode, ClusterStatus
from pmxcfs.daemon.status.values import Update

NOW_S = 1_700_000_000
PROCESS = virtual_files.Process(Pid(4242), 1_705_029_824)
ME = Member(NodeId(1), Pid(4242))
CLUSTER = ClusterInfo("clu", 7, (ClusterNode(NodeId(1), "node1"), ClusterNode(NodeId(2), "node2")))


@pytest.fixture
def replica():
    return Replica(Memdb(Tree.new(), NOW_S), node_name="node1", standalone=False)


@pytest.fixture
def status():
    return ClusterStatus("node1", ip="10.0.0.1")


def add_log_entry(status, text, tag=b"pvedaemon"):
    status.log.add(priority=6, ident=b"root@pam", tag=tag, text=text, pid=777, now_s=1_705_029_824)


def make_guest(replica, path):
    parts = path.split(b"/")
    for depth in range(1, len(parts)):
        replica.memdb.apply(Mkdir(b"/".join(parts[:depth])), 0, NOW_S, NOW_S)
    replica.memdb.apply(Create(path), 0, NOW_S, NOW_S)


def test_status_files_of_an_empty_node_have_no_entries(replica, status):
    members = virtual_files.members_text(ClusterStatus("node1"))
    assert members == b'{\n"nodename": "node1",\n"version": 0\n}\n'
    assert virtual_files.clusterlog_text(status) == b'{\n"data": [\n]\n}\n'
    assert virtual_files.vmlist_text(replica) == b'{\n"version": 0\n\n}\n'


def test_version_lists_the_values_of_all_nodes_that_ever_had_one(status):
    replica = Replica(Memdb(Tree.new(), NOW_S), node_name="node1", standalone=False)
    status.learn_nodes(CLUSTER)
    for value in (b"1", b"2"):
        status.publish(b"kv/foo", value, NOW_S)
    status.publish(b"gone", b"1", NOW_S)
    status.publish(b"gone", b"", NOW_S)
    status.receive(NodeId(2), Update(b'odd"\\\x07', b"1"), NOW_S)
    text = virtual_files.version_text(replica, status, PROCESS)
    assert text.endswith(
        b'"kvstore": {\n"node1": {\n"kv/foo": 1}\n,\n"node2": {\n"odd\\"\\\\\\u0007": 0}\n}\n}\n'
    )
    assert json.loads(text)["kvstore"]["node2"] == {'odd"\\\x07': 0}


def test_cluster_log_shows_50_entries_and_can_be_filtered_by_user(status):
    for number in range(60):
        add_log_entry(status, b"%d" % number)
    shown = json.loads(virtual_files.clusterlog_text(status))["data"]
    assert [entry["msg"] for entry in shown] == [str(number) for number in range(59, 9, -1)]
    assert len(json.loads(virtual_files.clusterlog_text(status, 3, b"root@pam"))["data"]) == 3
    assert json.loads(virtual_files.clusterlog_text(status, 3, b"somebody"))["data"] == []


@pytest.mark.parametrize(
    ("logged", "read"),
    [
        ('quote " end', 'quote " end'),
        ("back\\slash C:\\new \\x", "back\\slash C:\\new \\x"),
        ('both \\" end\\', 'both \\" end\\'),
        ("utf8 ä€ end", "utf8 ä€ end"),
        ("a literal \\ud800 is not an escape", "a literal \\ud800 is not an escape"),
        ("tab\t nl\n", "tab#009 nl#010"),
        ("beyond \U0001f600 end", "beyond  end"),
    ],
)
def test_the_cluster_log_is_json_whatever_is_logged(status, logged, read):
    add_log_entry(status, logged.encode(), tag=b'tag"\\\xff\n')
    (entry,) = json.loads(virtual_files.clusterlog_text(status))["data"]
    assert entry["msg"] == read
    assert entry["tag"] == 'tag"\\\ufffd\n'


def test_each_invalid_byte_becomes_a_replacement_character():
    assert virtual_files.quote(b"\xf0\x9f\x98 \xe2\x82\xac\t") == '"\ufffd\ufffd\ufffd €\\t"'


@pytest.mark.parametrize(
    "operation",
    [
        Create(b"nodes/node1/qemu-server/101.conf"),
        Write(b"nodes/node1/qemu-server/100.conf", 0, b"memory: 1"),
        Delete(b"nodes/node1/qemu-server/100.conf"),
        Rename(b"nodes/node1/qemu-server/100.conf", b"nodes/node1/qemu-server/200.conf"),
    ],
)
def test_vmlist_is_current_after_each_guest_change(replica, operation):
    make_guest(replica, b"nodes/node1/qemu-server/100.conf")
    before = virtual_files.vmlist_text(replica)
    assert replica.memdb.apply(operation, 0, NOW_S, NOW_S).result >= 0
    assert virtual_files.vmlist_text(replica) != before


def test_vmlist_is_current_after_tree_replacement(replica):
    make_guest(replica, b"nodes/node1/qemu-server/100.conf")
    assert b'"100"' in virtual_files.vmlist_text(replica)
    replica.memdb.replace(Tree.new(), NOW_S)
    assert b'"100"' not in virtual_files.vmlist_text(replica)


def test_status_line_reports_the_node_state(replica, status):
    line = json.loads(virtual_files.status_line(replica, status, PROCESS))
    assert line["mode"] == "cluster"
    assert line["sync"] == "start"
    assert line["quorate"] is False
    assert line["leader"] is None
    status.learn_nodes(CLUSTER)
    for event in (Connected(ME), ConfigurationChange((ME,))):
        replica.step(event, NOW_S)
    line = json.loads(virtual_files.status_line(replica, status, PROCESS))
    assert line["sync"] == "synced"
    assert line["leader"] == 1
    assert line["members"] == [{"node_id": 1, "pid": 4242, "name": "node1"}]
    assert line["tree_version"] == 1
    assert line["tree_checksum"] == (
        "797583cf6bdd2a84ceef9865f30212d449b7094fbf1efdff7954d447ad5677a1"
    )


def test_status_file_is_regenerated_when_the_generation_changes(replica, status):
    generation = 0
    files = virtual_files.status_files(
        replica, status, PROCESS, lambda: NOW_S, lambda _: generation
    )
    (vmlist,) = [file for file in files if file.name == b".vmlist"]
    assert isinstance(vmlist, virtual_files.VirtualFile)
    before = vmlist.read()
    make_guest(replica, b"nodes/node1/qemu-server/100.conf")
    assert vmlist.read() is before, "nobody has been told of the guest yet"
    generation += 1
    assert b'"100"' in vmlist.read()
