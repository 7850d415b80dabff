"""Handles of corosync's libraries: error codes, and a lost or unopened connection."""

import socket
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from pmxcfs.daemon.corosync.cpg import CpgHandle
from pmxcfs.daemon.corosync.handle import Code, CorosyncError, check


def test_only_code_1_means_success():
    check(1, "cpg_join")
    with pytest.raises(CorosyncError):
        check(0, "cpg_join")


def test_error_message_has_the_call_and_the_reason():
    assert str(CorosyncError(6, "join")) == "join failed: 6 (TRY_AGAIN, corosync is busy)"
    assert str(CorosyncError(77, "join")) == "join failed: 77", "it has no name"


class OpenHandle(CpgHandle):
    """A fake connection with the handle 7, which needs no corosync."""

    def __init__(self, end):
        super().__init__()
        self._end = end

    def _initialize(self):
        return 7

    def _get_fd(self, handle_id):
        return self._end.fileno()

    def _set_up(self, handle_id):
        pass


@pytest.fixture
def handle():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        handle = OpenHandle(ours)
        handle.open()
        yield handle
        handle.close()


@pytest.mark.parametrize("request_name", ["join", "leave"])
def test_a_handle_that_is_not_open_is_refused(request_name):
    with pytest.raises(CorosyncError) as caught:
        getattr(CpgHandle(), request_name)(b"group\0")
    assert caught.value.code == Code.BAD_HANDLE


def test_a_group_name_that_is_too_long_is_a_programming_error(handle):
    with pytest.raises(ValueError, match="at most 128"):
        handle.join(b"x" * 129)


def test_messages_are_sent_whole_with_agreed_ordering(handle, monkeypatch):
    """The guarantee has the same value as in the recorded calls of the C daemon."""
    calls = []

    def mcast(handle_id, guarantee, data, size_bytes):
        calls.append((handle_id, guarantee, data, size_bytes))
        return 1

    fake = SimpleNamespace(pmxcfs_cpg_multicast=mcast)
    monkeypatch.setattr("pmxcfs.daemon.corosync.cpg.lib", fake)
    handle.multicast(b"whole")
    assert calls == [(7, 2, b"whole", 5)]


@pytest.mark.parametrize(
    ("code", "is_lost"), [(6, False), (10, False), (16, False), (2, True), (9, True)]
)
def test_dispatch_raises_only_for_a_lost_connection(handle, code, is_lost, monkeypatch):
    fake = SimpleNamespace(pmxcfs_dispatch=lambda dispatch, handle_id, count: code)
    monkeypatch.setattr("pmxcfs.daemon.corosync.handle.lib", fake)
    with pytest.raises(CorosyncError) if is_lost else nullcontext():
        assert handle.dispatch() == []


def test_closing_an_unopened_handle_is_harmless():
    CpgHandle().close()
