"""Control socket requests are answered from memory despite a hung disk, and leak no secret."""

import json
import shutil
from contextlib import aclosing
from inspect import isawaitable
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from pmxcfs.core.errors import StorageError, TemporaryStorageError
from pmxcfs.core.ids import NodeId, Pid
from pmxcfs.core.options import Options
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.admin import handlers as answers_module
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.admin.control import RefusedError, Request
from pmxcfs.daemon.admin.handlers import AdminHandlers
from pmxcfs.daemon.admin.sockets import CLIENT_WAIT_S_MAX
from pmxcfs.daemon.history.feed import ChangeFeed
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.node.fsync import FsyncWait
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.process.logging import is_debug_on, set_debug
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode, ClusterStatus
from pmxcfs.daemon.status.values import Update
from tests.support.fake_storage import Disk

NOW_S = 1_700_000_000


class Majority:
    """A fake of the other nodes' part in fsync, in which node 2 does not answer."""

    guarantee = Guarantee.THIS_NODE
    waiting = stalled_s = None

    @property
    def pinger(self):
        return self

    protocol = pinger

    def on_progress(self):
        pass

    async def ping_members(self):
        return {NodeId(2): False}


class Node:
    """A standalone node with its request handlers."""

    def __init__(self, directory, history=None):
        self.disk = Disk()
        self.disk.database, self.disk.pending_bytes = SimpleNamespace(log_bytes=0), 0
        replica = Replica(Memdb(Tree.new(), NOW_S), node_name="node1", standalone=True)
        self.driver = Driver(replica, self.disk, lambda: NOW_S, lambda: NOW_S)
        self.feed = ChangeFeed(lambda: replica.memdb.tree, lambda: NOW_S, None)
        self.driver.wiring = Wiring(on_commit=self.feed.put)
        self.driver.start_standalone(Pid(42))
        self.driver.fsyncs.majority = self.majority = Majority()
        self.status = StatusDriver(StatusNode(ClusterStatus("node1")), lambda: NOW_S)
        options = Options("node1", state_dir=directory, run_dir=directory / "run")
        options.database.write_bytes(b"x" * 4096)
        set_debug(False)
        parts = Components(
            options=options,
            process=virtual_files.Process(Pid(42), NOW_S),
            driver=self.driver,
            status=self.status,
            storage=self.disk,
            kept_trees=KeptTrees(options.database),
            feed=self.feed,
            ipc=SimpleNamespace(trouble=None),
            history=history,
            rrd=SimpleNamespace(pve_cluster_version=None),
            handlers=SimpleNamespace(has_sent_chunks=False, unknown_requests=set()),
            **dict.fromkeys(("cluster", "syncs", "operations")),
        )
        self.answerers = AdminHandlers(parts).all()

    async def ask(self, word, *, is_root=True, **arguments):
        request = Request(word, is_root, arguments)
        answer = self.answerers[word](request)
        if isawaitable(answer):
            reply = await answer
        else:
            async with aclosing(answer):
                reply = await anext(answer)
        json.dumps(reply)
        return reply

    def log(self, text):
        self.status.log(priority=6, ident=b"root", tag=b"test", text=text, pid=7)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(answers_module, "mount_on", lambda path: "a mount")
    return Node(tmp_path)


async def test_status_includes_tree_database_and_locks(node):
    for path in (b"priv", b"priv/lock", b"priv/lock/one"):
        await node.driver.submit(Mkdir(path))
    state = (await node.ask("status"))["status"]
    assert (state["mode"], state["writable"], state["quorum"]["quorate"]) == (
        "standalone",
        True,
        True,
    )
    assert (state["tree"]["version"], state["tree"]["entries"]) == (4, 4)
    assert (state["database"]["state"], state["database"]["size_bytes"]) == ("writable", 4096)
    [lock] = state["locks"]["held"]
    assert (lock["path"], lock["holder"], lock["node_id"]) == ("priv/lock/one", "node1", 0)


async def test_status_names_a_file_near_the_size_limit(node):
    for path, size in ((b"small", 500_000), (b"large", 1_000_000)):
        await node.driver.submit(Create(path))
        await node.driver.submit(Write(path, size, b"x"))
    assert (await node.ask("status"))["status"]["large_files"] == {"large": 95}


async def test_status_counts_guests_per_host(node):
    for path in (b"nodes", b"nodes/a", b"nodes/a/lxc"):
        await node.driver.submit(Mkdir(path))
    for name in (b"100.conf", b"101.conf"):
        await node.driver.submit(Create(b"nodes/a/lxc/" + name))
    assert (await node.ask("status"))["status"]["guests"] == {"a": 2}


async def test_non_root_user_sees_only_the_number_of_locks(node):
    for path in (b"priv", b"priv/lock", b"priv/lock/secret"):
        await node.driver.submit(Mkdir(path))
    reply = await node.ask("status", is_root=False)
    assert reply["status"]["locks"]["count"] == 1
    assert "secret" not in json.dumps(reply)


async def test_a_node_whose_next_save_would_fail_is_not_writable(node):
    node.disk.progress.note_failure(TemporaryStorageError("disk is full"))
    state = (await node.ask("status"))["status"]
    assert (state["writable"], state["database"]["state"]) == (False, "waiting")


async def test_waiting_refusing_and_failed_database_states_include_a_reason(node):
    node.disk.is_stalled, full = True, TemporaryStorageError("disk is full")
    node.disk.progress.note_failure(full)
    node.driver.begin(Create(b"late"), lambda result: None)
    state = (await node.ask("status"))["status"]
    assert (state["writable"], state["database"]["state"]) == (False, "waiting")
    assert state["database"]["reason"] == "disk is full"
    assert state["waits"][0]["who"] == "database"
    node.disk.progress.note_failure(full, has_grace=False)
    node.driver.follow_disk()
    state = (await node.ask("status"))["status"]
    assert (state["database"]["state"], state["database"]["reason"]) == ("refusing", "disk is full")
    node.driver.on_storage_failed(StorageError("I/O error"))
    state = (await node.ask("status"))["status"]
    assert (state["database"]["state"], state["database"]["reason"]) == ("failed", "I/O error")
    assert (state["writable"], state["database"]["is_final"]) == (False, True)


async def test_status_does_not_wait_for_a_hung_disk(node, monkeypatch):
    async def hang(*_, **__):
        await trio.sleep_forever()

    monkeypatch.setattr(answers_module, "DISK_WAIT_S_MAX", 0.01)
    monkeypatch.setattr(answers_module, "in_thread", hang)
    with trio.fail_after(20):
        state = (await node.ask("status"))["status"]
    assert (state["database"]["answers"], state["database"]["size_bytes"]) == (False, None)


async def test_status_works_without_the_database_directory(node, tmp_path):
    shutil.rmtree(tmp_path)
    state = (await node.ask("status"))["status"]
    assert (state["database"]["answers"], state["database"]["size_bytes"]) == (False, None)


async def test_slow_history_is_reported_before_the_client_timeout(tmp_path, autojump_clock):
    node = Node(tmp_path, SimpleNamespace(flush=lambda tell: None, written=0, missed=0))
    with trio.fail_after(CLIENT_WAIT_S_MAX):
        reply = await node.ask("history")
    assert reply["history"]["doubt"] == "writing history.db is taking too long"


async def test_status_lists_kept_trees(node, tmp_path):
    (tmp_path / "config.db.lost-20260101T000000").touch()
    state = (await node.ask("status"))["status"]
    assert state["kept_trees"] == (str(tmp_path / "config.db.lost-20260101T000000"),)


async def test_log_is_streamed_oldest_first_and_followed(node, autojump_clock):
    for text in (b"one", b"two", b"three"):
        node.log(text)
    request = Request("log", is_root=False, arguments={"count": 2, "follow": True})
    told = []
    async with aclosing(node.answerers["log"](request)) as replies:
        async for reply in replies:
            told.append(reply["entry"]["msg"])
            if len(told) == 2:
                node.log(b'a "quoted" one')
            if len(told) == 3:
                break
    assert told == ["two", "three", 'a "quoted" one']


async def test_values_are_listed_by_node_and_key_without_their_content(node):
    node.status.publish(b"key", b"secret value")
    reply = await node.ask("values")
    assert reply == {"values": {"node1": {"key": {"version": 0, "size": 12}}}}


async def test_metrics_are_collected_once_a_second_at_most(node, monkeypatch, autojump_clock):
    texts = iter([b"pmxcfs_up 1\n", b"pmxcfs_up 2\n"])
    monkeypatch.setattr(
        "pmxcfs.daemon.admin.metrics.metrics_text", lambda parts, state, statistics: next(texts)
    )
    assert await node.ask("metrics") == await node.ask("metrics") == {"metrics": "pmxcfs_up 1\n"}
    await trio.sleep(1)
    assert await node.ask("metrics") == {"metrics": "pmxcfs_up 2\n"}


async def test_debug_lines_are_switched_by_root_only(node):
    assert await node.ask("debug", is_root=False) == {"debug": False}
    assert await node.ask("debug", on=True) == {"debug": True}
    with pytest.raises(RefusedError):
        await node.ask("debug", is_root=False, on=False)
    assert is_debug_on()


@pytest.mark.parametrize("path", ["priv", "/priv/", "priv/a", "nodes//x/priv", "./priv"])
async def test_private_paths_are_watched_by_root_only(node, path):
    assert await node.ask("watch", path=path) == {"watching": path}
    if path != "./priv":
        with pytest.raises(RefusedError):
            await node.ask("watch", is_root=False, path=path)


async def test_change_events_include_the_originating_node(node):
    request = Request("watch", is_root=False, arguments={"path": ""})
    changes = []
    async with aclosing(node.answerers["watch"](request)) as replies:
        async for reply in replies:
            if "watching" in reply:
                await node.driver.submit(Mkdir(b"priv"))
                await node.driver.submit(Create(b"priv/hidden"))
                await node.driver.submit(Create(b"seen"))
                continue
            changes.append(reply["change"])
            break
    [change] = changes
    assert (change["path"], change["node"], change["tree_version"]) == ("seen", "node1", 4)
    assert len(node.feed) == 0


async def test_change_events_include_the_program(node):
    request = Request("watch", is_root=True, arguments={"path": ""})
    async with (
        aclosing(node.answerers["watch"](request)) as replies,
        trio.open_nursery() as nursery,
    ):
        assert "watching" in await anext(replies)
        sleeper = await nursery.start(trio.run_process, ["sleep", "60"])
        node.feed.authors.note(node.driver.next_ticket, sleeper.pid)
        await node.driver.submit(Create(b"seen"))
        assert (await anext(replies))["change"]["program"] == "sleep"
        nursery.cancel_scope.cancel()


async def test_members_include_responsiveness_and_age_of_metrics(node, monkeypatch):
    monkeypatch.setattr("time.time", lambda: NOW_S + 50)
    names = {1: "node1", 2: "node2"}
    nodes = tuple(ClusterNode(NodeId(number), name) for number, name in names.items())
    node.status.learn_nodes(ClusterInfo("clu", 1, nodes))
    node.status.node.status.receive(
        NodeId(2), Update(b"rrd/pve2-node/node2", b"1:2\0"), now_s=NOW_S
    )
    state = (await node.ask("status"))["status"]
    seen = [(each["name"], each["answers"], each["metrics_age_s"]) for each in state["members"]]
    assert seen == [("node1", None, None), ("node2", False, 50)]


async def test_pending_fsyncs_are_listed_in_waits(node):
    node.majority.waiting = FsyncWait(3, ("node2 (id 2)",), 4.25)
    [wait] = (await node.ask("status"))["status"]["waits"]
    assert (wait["who"], wait["callers"]) == ("fsync", 3)
    assert (wait["waits_for"], wait["waited_s"]) == (["node2 (id 2)"], 4.2)


@pytest.mark.parametrize("step_s", [-7200, 54 * 31_557_600])
async def test_times_are_right_after_the_clock_was_set(tmp_path, monkeypatch, step_s):
    monkeypatch.setattr("time.time", lambda: NOW_S)
    node = Node(tmp_path)
    monkeypatch.setattr("time.time", lambda: NOW_S + step_s)
    state = (await node.ask("status"))["status"]
    assert state["now_s"] == NOW_S + step_s
    assert 0 <= state["now_s"] - state["started_s"] < 60
    assert 0 <= state["now_s"] - state["quorum"]["since_s"] < 60


async def test_a_busy_processor_is_not_blamed_on_the_disk(node, monkeypatch):
    async def starve(*arguments, **options):
        await trio.sleep_forever()

    monkeypatch.setattr(answers_module, "DISK_WAIT_S_MAX", 0.01)
    monkeypatch.setattr(answers_module, "in_thread", starve)
    monkeypatch.setattr(answers_module, "needs_only_cpu", lambda thread: True)
    database = (await node.ask("status"))["status"]["database"]
    assert (database["answers"], database["size_bytes"]) == (True, None)
