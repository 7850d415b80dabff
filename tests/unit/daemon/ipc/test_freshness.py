"""A real proxy never repeats a stale response or keeps a secret, and does repeat all others."""

import os
import struct
import subprocess
from contextlib import closing
from errno import EMSGSIZE, ENOENT
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from pmxcfs_lab.ipc_client import HEADER, IpcConnection

from pmxcfs.core.ids import Member
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.ipc import freshness
from pmxcfs.daemon.ipc.channel import PREPARED_AT
from pmxcfs.daemon.ipc.freshness import Freshness, PreparedVersion, topic_of
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.ipc.protocol import CHUNKED, Client, RequestId, encode_response, errno_in
from pmxcfs.daemon.ipc.proxy_supervisor import IpcService
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.cluster_log import ClusterLog
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode, ClusterStatus
from pmxcfs.daemon.status.values import Update
from tests.support.daemon_tools import resident_kib_of
from tests.unit.daemon.fuse.scene import NOW_S, Scene

NAME = f"pve2-fresh-{os.getpid()}"
GROUP_GID = 33
PROCESS = virtual_files.Process(1, NOW_S)

FOLDERS = [b"d", b"e", b"priv/lock/a"]
GUESTS = [b"nodes/a/lxc/100.conf", b"nodes/b/lxc/100.conf", b"nodes/a/lxc/101.conf"]
FILES = [*GUESTS, b"nodes/a//lxc/100.conf", b"user.cfg", b"/user.cfg/", b"d/f", b"e/f", b"d"]
FILES += [b"priv/token.cfg", b"/priv//token.cfg"]
KEYS = [b"kv/one", b"tasklist", b"nodeip"]


def file(path):
    return RequestId.GET_FILE, path + b"\0"


def value(key, node):
    return RequestId.GET_STATUS, key.ljust(256, b"\0") + node.ljust(256, b"\0")


STATUS_FILES = {
    b".version": (RequestId.GET_VERSION, b""),
    b".members": (RequestId.GET_MEMBERS, b""),
    b".vmlist": (RequestId.GET_GUESTS, b""),
    b".clusterlog": (RequestId.GET_LOG, bytes(17)),
}
QUESTIONS = [
    *STATUS_FILES.values(),
    *map(file, FILES[:-2]),
    *((RequestId.VERIFY_TOKEN, b"name: %d\0" % number) for number in range(3)),
    *(value(key, node) for key in KEYS[:2] for node in (b"", b"b")),
    (RequestId.GET_GUEST_PROPERTY, struct.pack("<I", 100) + b"name\0"),
    (RequestId.GET_GUEST_PROPERTIES, bytes(4) + b"\1name\0"),
]


class Node(Scene):
    """The daemon's state with its IPC service. ``asked`` has the requests that reached it."""

    def __init__(self):
        super().__init__()
        self.replica, self.known = self.driver.replica, ClusterStatus("a")
        self.status = StatusDriver(StatusNode(self.known), lambda: NOW_S)
        self.service = IpcService(NAME, os.getgid(), self._answer)
        self.timers = []
        loop = SimpleNamespace(call_later=lambda delay_s, call: self.timers.append(call))
        text = partial(virtual_files.version_text, self.replica, self.known, PROCESS)
        with patch("pmxcfs.daemon.ipc.freshness.callback_scheduler", lambda: loop):
            prepared = PreparedVersion(self.service.page, text)
        self.freshness = Freshness(self.replica, self.known, self.service.page, prepared)
        self.driver.wiring = self.status.wiring = Wiring(on_change=self.freshness.update)
        self.asked, self.trees, self.applied = [], [], 0
        self._handlers = self._new_handlers()

    def pass_time(self):
        while self.timers:
            self.timers.pop()()

    def _new_handlers(self):
        return Handlers(self.replica, self.status, PROCESS, GROUP_GID, lambda: NOW_S)

    def _answer(self, client, request):
        self.asked.append(request)
        return self._handlers.answer(client, request)

    async def ask(self, *questions):
        return await trio.to_thread.run_sync(lambda: [self.client.ask(*one) for one in questions])

    def truth(self, number, payload):
        """Return the response without any cache."""
        memdb = self.replica.memdb
        for holder in (memdb.guests, memdb.counters, *self.known.tables().values()):
            holder.text = None
        assert memdb.guests.lines() == [guest.line() for guest in memdb.guests]
        request = HEADER.pack(number, HEADER.size + len(payload)) + payload
        response = self._new_handlers().answer(Client(1, 0, 0, 2**20), request)
        return errno_in(response), response[24:]

    def change_tree(self, chance):
        path, text = chance.choice(FILES), b"name: %d\n" % chance.randrange(3)
        folder, other = chance.sample(FOLDERS, 2)
        choices = [Create(path), Write(path, 0, text), Delete(path), Write(path, 0, b"", True)]
        choices += [Rename(path, chance.choice(FILES)), Rename(folder, other)]
        choices += [Mkdir(folder), Delete(folder)]
        for each in chance.choices(choices, [4, 6, 1, 1, 2, 1, 2, 1], k=chance.randint(1, 3)):
            self.applied += self.replica.memdb.apply(each, 2, NOW_S, NOW_S).result >= 0

    def change_another_thing(self, chance):
        key, text = chance.choice(KEYS), b"%d\0" % chance.randrange(1000)
        data = text if key == b"nodeip" else chance.choice([text, text, b""])
        entry = {"priority": 6, "ident": b"i", "tag": b"t", "text": text[:-1], "pid": 1}
        theirs = ClusterLog(text[:-1])
        old = theirs.add(**entry, now_s=NOW_S - chance.randrange(100))
        nodes = ClusterNode(1, "a"), ClusterNode(chance.choice([2, 2, 3]), chance.choice("bbc"))
        steps = [
            lambda: self.status.publish(key, data),
            lambda: self.known.receive(2, Update(key, data), NOW_S),
            lambda: self.status.log(**entry),
            lambda: self.known.log.receive(old.encode(), NOW_S),
            lambda: self.known.log.merge({Member(2, 2): theirs.state()}, None),
            self.known.log.state,
            lambda: self.status.learn_nodes(ClusterInfo("cluster", 1, nodes)),
            lambda: self.known.learn_online(chance.sample([1, 2, 3], 2)),
            lambda: self.set_quorate(chance.random() < 0.5),
            lambda: self.replica.memdb.replace(Tree.from_entries(chance.choice(self.trees)), NOW_S),
        ]
        chance.choice(steps)()


@pytest.fixture
async def node(nursery, monkeypatch):
    node, start = Node(), subprocess.Popen

    def start_proxy(*arguments, **options):
        node.proxy = start(*arguments, **options)
        return node.proxy

    monkeypatch.setattr(subprocess, "Popen", start_proxy)
    for folder in ("nodes/a/lxc", "nodes/b/lxc", "priv/lock"):
        await node.make(folder)
    for path in (*GUESTS[1:], b"user.cfg"):
        await node.make(path.decode(), b"name: first\n")
        node.trees.append(list(node.replica.memdb.tree.entries()))
    await nursery.start(node.service.run)
    with closing(IpcConnection(NAME.encode())) as node.client:
        yield node


@pytest.mark.tier("ci")
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "2"))))
async def test_no_response_is_stale_after_random_changes(node, seed):
    chance = Random(seed)
    mounted = virtual_files.status_files(
        node.replica, node.known, PROCESS, lambda: NOW_S, node.freshness.version_of
    )
    for step in range(400):
        chance.choice([node.change_tree, node.change_another_thing])(chance)
        node.freshness.update()
        if chance.random() < 0.5:
            node.pass_time()
        questions = chance.sample(QUESTIONS, 12)
        answers = dict(zip(questions, await node.ask(*questions), strict=True))
        assert answers == {each: node.truth(*each) for each in questions}, step
        for each in mounted:
            if each.name in STATUS_FILES:
                assert (0, each.read()) == node.truth(*STATUS_FILES[each.name]), step
    assert node.applied > 50
    assert sum(node.service.page.counts().values()) > len(node.asked)


VERSION = STATUS_FILES[b".version"]
ONLY_CHUNK = struct.pack("<I12x", 4)


async def test_the_versions_are_answered_without_the_daemon_soon_after_each_change(node):
    chance = Random(1)
    for step in range(300):
        chance.choice([node.change_tree, node.change_another_thing])(chance)
        node.freshness.update()
        node.pass_time()
        errno, text = node.truth(*VERSION)
        answers = await node.ask(VERSION, (RequestId.GET_VERSION | CHUNKED, b""))
        assert answers == [(errno, text), (errno, ONLY_CHUNK + text)], step
    assert node.asked == []


async def test_publishing_samples_causes_no_preparation(node):
    node.pass_time()
    node.status.publish(b"rrd/pve-vm-9.0/100", b"864:web:running:0:%d:1\0" % NOW_S)
    assert node.known.metrics.dump(NOW_S).text
    assert node.timers == []


async def test_prepared_versions_are_not_used_after_a_change_or_for_another_request(node):
    node.pass_time()
    malformed = RequestId.GET_VERSION, b"x"
    assert await node.ask(malformed) == [node.truth(*malformed)]
    node.status.publish(b"kv/one", b"1")
    assert await node.ask(VERSION) == [node.truth(*VERSION)]
    assert len(node.asked) == 2


@pytest.mark.parametrize("keys", [100, 1000], ids=["for the client", "for the page"])
async def test_versions_that_are_too_large_come_from_the_daemon(node, keys):
    node.pass_time()
    for number in range(keys):
        node.status.publish(b"kv/%0200d" % number, b"1")
    node.pass_time()
    assert await node.ask(VERSION) == [node.truth(*VERSION)]
    assert len(node.asked) == (len(node.truth(*VERSION)[1]) > freshness.PREPARED_BYTES_MAX)
    with closing(IpcConnection(NAME.encode(), 16 * 1024)) as node.client:
        assert await node.ask(VERSION) == [(EMSGSIZE, b"")]


async def test_the_proxy_serves_a_daemon_of_a_release_that_prepares_nothing(nursery):
    node = Node()
    node.service.page.fd = os.memfd_create("earlier")
    os.ftruncate(node.service.page.fd, PREPARED_AT)
    await nursery.start(node.service.run)
    with closing(IpcConnection(NAME.encode())) as node.client:
        assert await node.ask(VERSION) == [node.truth(*VERSION)]


async def test_earlier_changes_are_seen_at_the_instant_when_a_lock_is_granted(node):
    await node.ask(file(b"user.cfg"))

    def on_granted(result):
        # The loop is blocked here, so a response can only come from the cache.
        node.client.send(*file(b"user.cfg"))
        seen.append((result, node.freshness.version_of(b".version") != before))

    def on_busy(_):  # the driver takes these two as one batch
        node.deliver(Write(b"user.cfg", 0, b"name: other\n"))
        node.driver.begin(Mkdir(b"priv/lock/a"), on_granted)

    seen, before = [], node.freshness.version_of(b".version")
    node.driver.begin(Mkdir(b"d"), on_busy)
    assert seen == [(0, True)]
    assert await trio.to_thread.run_sync(node.client.receive) == (0, b"name: other\n")


async def test_properties_follow_a_write_that_bypasses_the_guest_list(node):
    await node.ask(QUESTIONS[-1])
    node.deliver(Write(b"nodes/b//lxc/100.conf", 0, b"name: other\n"))
    [(_, text)] = await node.ask(QUESTIONS[-1])
    assert b"other" in text


async def test_thousands_of_responses_outlive_unrelated_changes(node):
    questions = [*QUESTIONS, *(file(b"nodes/a/lxc/%d.conf" % vmid) for vmid in range(2000))]
    await node.ask(*questions)
    node.asked.clear()
    node.deliver(Create(b"nodes/a/lrm_status"), Mkdir(b"priv/lock/a"))
    node.status.publish(b"kv/other", b"1")
    await node.ask(*questions)
    assert len(node.asked) < 20, "only the versions, and names that share a topic"


async def test_a_full_cache_stays_bounded_and_takes_new_responses(node):
    await node.make("large", bytes(500_000))
    before_kib = resident_kib_of(node.proxy.pid)
    for slashes in range(100):
        await node.ask(*[file(b"/" * slashes + b"large")] * 2)
    assert len(node.asked) == 100
    assert resident_kib_of(node.proxy.pid) < before_kib + 30 * 1024


async def test_a_response_is_not_repeated_to_a_client_with_a_smaller_buffer(node):
    await node.make("large", bytes(500_000))
    await node.ask(file(b"large"))
    with closing(IpcConnection(NAME.encode(), 100_000)) as node.client:
        assert await node.ask(file(b"large")) == [(EMSGSIZE, b"")]


async def test_a_response_in_one_chunk_is_cached_until_it_changes(node):
    question = RequestId.GET_FILE | CHUNKED, b"user.cfg\0"
    for text in (b"name: other\n", b"name: third\n"):
        node.deliver(Write(b"user.cfg", 0, text))
        assert await node.ask(question, question) == [(0, ONLY_CHUNK + text)] * 2
    assert len(node.asked) == 2


async def test_secrets_and_writes_always_reach_the_daemon_and_leave_no_trace(node):
    secret, public = b"a@pve!t " + os.urandom(40).hex().encode(), os.urandom(40).hex().encode()
    for path, text in (("priv/token.cfg", secret), ("nodes/a/priv/key", secret), ("f", public)):
        await node.make(path, text)
    questions = 2 * [
        (RequestId.SET_STATUS, b"kv/one".ljust(257, b"\0")),
        (RequestId.LOG, b"\6\2\2i\0t\0text\0"),
        (RequestId.GET_METRICS, b""),
        file(b"//priv/token.cfg"),
        file(b"nodes/a/priv/key"),
    ]
    answers = await node.ask(file(b"f"), *questions, file(b"f"))
    assert {errno for errno, _ in answers} == {0}
    assert len(node.asked) == 1 + len(questions)
    memory = private_memory_of(node.proxy.pid)
    assert (public in memory, secret[16:] in memory) == (True, False)


async def test_only_a_valid_token_is_cached_and_the_proxy_keeps_no_part_of_it(node):
    secret = os.urandom(18).hex().encode()
    await node.make("priv/token.cfg", b"a@pve!t " + secret)
    await node.make("large", bytes(500_000))
    valid, wrong = (b"a@pve!t %s\0" % each for each in (secret, secret[:-1] + b"x"))
    for number in (RequestId.VERIFY_TOKEN, RequestId.VERIFY_TOKEN | CHUNKED):
        node.asked.clear()
        answers = await node.ask(*3 * [(number, valid), (number, wrong)])
        assert ([errno for errno, _ in answers], len(node.asked)) == (3 * [0, ENOENT], 4)
    with closing(IpcConnection(NAME.encode(), 100_000)) as node.client:
        unfinished = RequestId.GET_FILE | CHUNKED, b"large\0"
        assert (await node.ask(unfinished, (RequestId.VERIFY_TOKEN, valid)))[1] == (0, b"")
    memory = private_memory_of(node.proxy.pid)
    assert not any(secret[at : at + 12] in memory for at in range(0, 25, 4))


def test_an_earlier_proxy_which_would_keep_the_token_may_not_cache_it():
    request = HEADER.pack(RequestId.VERIFY_TOKEN, HEADER.size + 2) + b"t\0"
    valid = encode_response(RequestId.VERIFY_TOKEN)
    assert topic_of(request, valid, is_hashed=False) == freshness.NO_TOPIC


@pytest.mark.parametrize("size", [0, 1, 7, 8, 9, 63, 64, 300])
def test_the_keyed_hash_is_the_siphash_of_openssl(size):
    key, data, result = Random(1).randbytes(16), Random(size).randbytes(size), bytearray(16)
    lib.pmxcfs_siphash(key, data, size, ffi.from_buffer("uint8_t[]", result))
    command = ["openssl", "mac", "-binary", "-macopt", f"hexkey:{key.hex()}", "SIPHASH"]
    assert result == subprocess.check_output(command, input=data)


def private_memory_of(pid):
    parts = []
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for span, mode, *rest in map(str.split, Path(f"/proc/{pid}/maps").read_text().splitlines()):
            start, end = (int(each, 16) for each in span.split("-"))
            if mode == "rw-p" and "[stack]" not in rest:  # which can have saved registers
                parts.append(os.pread(memory.fileno(), end - start, start))
    return b"".join(parts)
