"""Replay of recorded IPC exchanges: our responses equal the C daemon's, byte for byte.

Node 1 is replayed up to the step in which a client sends every request, first as root, then as
www-data. Then every recorded request is passed to the handlers, in order.
"""

import json
import lzma
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

import pytest

from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.ipc.protocol import Client, RequestId
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.wire import MessageType
from pmxcfs.daemon.status.log_entry import decode_entry
from pmxcfs.daemon.status.values import StatusSubtype
from tests.golden import status_recordings, tree_recordings
from tests.support.message_headers import decode_base, decode_normal
from tests.support.recorded.replay_status import StatusProcess
from tests.support.recorded.replay_tree import Process

VECTORS = Path(__file__).parent / "vectors"

GROUP_GID = 33
BUFFER_BYTES = 1 << 20
ASKED = 65
"""The number of requests that each of the two clients made. All are compared."""

UNORDERED = {
    RequestId.GET_VERSION,
    RequestId.GET_GUESTS,
    RequestId.GET_GUEST_PROPERTY,
    RequestId.GET_GUEST_PROPERTIES,
}
"""Responses whose guests and keys are in hash table order."""


class Silence:
    """A group that discards messages. They are compared in another recording."""

    def multicast(self, data):
        pass

    def leave(self, *, permanently):
        raise AssertionError("no request makes us leave")


class Asked:
    """Node 1 in its state before the step, with a clock that follows the recording."""

    def __init__(self, step, tmp_path):
        status = StatusProcess(
            next(status_recordings.lives_of(1)),
            status_recordings.CLUSTER,
            status_recordings.original,
        )
        status.relive(until=step)
        status.node.status.membership.is_quorate = True  # the C daemon does not count this change
        (self.now_s, _), *_ = exchanges()
        status.node.status.metrics.dump(self.now_s)  # ``.rrd`` had just been read
        driver = StatusDriver(status.node, clock=lambda: self.now_s)
        driver.wiring = Wiring(Silence())
        process = virtual_files.Process(status.life.me.pid, status.start_s)
        replica = tree_before(step, tmp_path)
        self.handlers = Handlers(replica, driver, process, GROUP_GID, lambda: self.now_s)


@pytest.mark.parametrize(("step", "gid"), [("14", 0), ("15", GROUP_GID)])
def test_ipc_responses_match_those_recorded_from_the_c_daemon(step, gid, tmp_path):
    node = Asked("14", tmp_path)
    client = Client(pid_of_client(), 0 if gid == 0 else 33, gid, BUFFER_BYTES)
    asked = 0
    for node.now_s, exchange in exchanges():
        is_now = exchange.step == step
        ours = node.handlers.answer(client if is_now else client._replace(gid=0), exchange.request)
        if is_now:
            assert comparable(ours) == comparable(exchange.response), exchange.request
            asked += 1
    assert asked == ASKED


@dataclass(frozen=True)
class Exchange:
    """A request with its response."""

    step: str
    request: bytes
    response: bytes


def exchanges():
    """Yield the requests of steps 14 and 15, with their times (Unix seconds)."""
    step, request = "", b""
    with lzma.open(VECTORS / "ipc/node1.jsonl.xz") as lines:
        for event in map(json.loads, lines):
            if event["ev"] == "mark":
                step = event["step"].split()[0]
            elif event["ev"] == "ipc_req":
                request = bytes.fromhex(event["hex"])
            elif event["ev"] == "ipc_resp" and step in ("14", "15"):
                yield int(event["t"]), Exchange(step, request, bytes.fromhex(event["hex"]))


def comparable(response):
    """Return the errno, size and payload of a response, without its nondeterministic parts."""
    number, size, error = (
        int.from_bytes(response[at : at + 4], "little", signed=True) for at in (0, 8, 16)
    )
    payload = response[24:]
    if number in UNORDERED and payload:
        payload = json.loads(payload)
        for path in tree_recordings.NEWER_COUNTERS:
            payload.pop(path, None)
        size = 0
    elif number == RequestId.GET_METRICS:
        payload = sorted(payload.split(b"\n"))
    elif number == RequestId.GET_LOG:
        payload = payload.replace(status_recordings.NOT_JSON, status_recordings.JSON)
        size = 0
    return error, size, payload


def pid_of_client():
    """Return the pid of the client in step 14, taken from its log entries."""
    life = next(status_recordings.lives_of(1))
    marks = [i for i, e in enumerate(life.events) if e["ev"] == "mark" and e["step"][:2] == "14"]
    for event in life.events[marks[0] :]:
        data = bytes.fromhex(event.get("hex", ""))
        if event["ev"] != "send" or decode_base(data).type != MessageType.NORMAL:
            continue
        header, payload = decode_normal(data)
        if header.subtype == StatusSubtype.LOG:
            return decode_entry(payload).pid
    raise AssertionError("nothing was logged")


def tree_before(step, tmp_path):
    """Return node 1 with its tree as it is before the step."""
    with lzma.open(VECTORS / "cpg/node1.jsonl.xz") as lines:
        events = [json.loads(line) for line in lines]
    (until,) = {e["t"] for e in events if e["ev"] == "mark" and e["step"].startswith(step)}
    life = next(tree_recordings.lives_of(1))
    before = list(takewhile(lambda event: event["t"] < until, life.events))
    memdb = tree_recordings.first_memdb(1, tmp_path)
    process = Process(memdb, replace(life, events=before))
    process.relive()
    return process.replica
