"""Arbitrary IPC requests get a well-formed response, and junk is refused without effect."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pmxcfs.core.ids import Pid
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.ipc.protocol import Client, RequestId, decode_names
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.state import ClusterStatus

NOW_S = 1_700_000_000
GROUP_GID = 33
SECRET = b"the secret that nobody of the group may read"
ROOT = Client(pid=1, uid=0, gid=0, buffer_bytes=1 << 20)
GROUP = Client(pid=2, uid=33, gid=GROUP_GID, buffer_bytes=1 << 20)

PIECES = st.sampled_from([b"nodes", b"x", b"priv", b"key", b"/", b"//", b".", b"..", b"\0"])


@pytest.fixture(scope="module")
def handlers():
    memdb = Memdb(Tree.new(), NOW_S)
    for path in (b"nodes", b"nodes/x", b"nodes/x/priv", b"priv"):
        memdb.apply(Mkdir(path), 0, NOW_S, NOW_S)
    for path in (b"nodes/x/priv/key", b"priv/key"):
        memdb.apply(Create(path), 0, NOW_S, NOW_S)
        memdb.apply(Write(path, 0, SECRET), 0, NOW_S, NOW_S)
    replica = Replica(memdb, node_name="x", standalone=True)
    status = StatusDriver(StatusNode(ClusterStatus("x")), clock=lambda: NOW_S)
    process = virtual_files.Process(Pid(1), NOW_S)
    return Handlers(replica, status, process, GROUP_GID, lambda: NOW_S)


def request(number, payload):
    size = 16 + len(payload)
    return (
        number.to_bytes(8, "little", signed=True)[:4]
        + bytes(4)
        + size.to_bytes(8, "little")
        + payload
    )


@given(data=st.binary(max_size=700), lie=st.booleans(), number=st.integers(-2, 16))
def test_every_request_gets_one_well_formed_response(handlers, data, lie, number):
    asked = data if lie else request(number, data)
    for client in (ROOT, GROUP):
        response = handlers.answer(client, asked)
        size, error = (int.from_bytes(response[at : at + 4], "little") for at in (8, 16))
        assert size == len(response)
        assert error == 0 or size == 24


@given(pieces=st.lists(PIECES, max_size=9))
def test_no_path_reveals_a_secret_to_www_data(handlers, pieces):
    asked = request(RequestId.GET_FILE, b"".join(pieces) + b"\0")
    assert SECRET not in handlers.answer(GROUP, asked)


@given(st.lists(st.from_regex(rb"[a-z][^\x00]{0,20}", fullmatch=True), min_size=1, max_size=255))
def test_names_round_trip(names):
    assert decode_names(bytes([len(names)]) + b"".join(name + b"\0" for name in names)) == names
