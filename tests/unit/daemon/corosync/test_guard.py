"""The membership guard ends the connections of a daemon that dies without closing them."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from pmxcfs.core.host.children import start_module

WITHIN_S = 30


@pytest.fixture
def daemon():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process


@pytest.fixture
def channel(daemon):
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        guard = start_module("pmxcfs.daemon.corosync.guard", [theirs.fileno()], str(daemon.pid))
    with ours:
        assert ours.recv(1)
        yield ours
    assert guard.wait(WITHIN_S) == 0


@pytest.fixture
def connection(channel):
    """Both ends of a guarded connection: the daemon's, and corosync's."""
    client, server = socket.socketpair()
    with client, server:
        server.settimeout(WITHIN_S)
        socket.send_fds(channel, [b"1"], [client.fileno()])
        yield client, server


def test_a_connection_that_stays_open_ends_when_the_daemon_is_killed(daemon, connection):
    client, server = connection
    client.send(b"a")
    assert server.recv(1) == b"a"
    daemon.kill()
    assert server.recv(1) == b""


def test_the_guard_keeps_no_connection_open_after_the_daemon_has_exited(channel, connection):
    client, server = connection
    client.close()
    channel.close()
    assert server.recv(1) == b""


DAEMON_WITH_A_STOPPED_GUARD = """
import os, signal, socket, sys
from pmxcfs.daemon.corosync.guard_supervisor import start_guard
ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
guard = start_guard(theirs, os.getpid())
ours.recv(1)
socket.send_fds(ours, [b"1"], [0])
guard.send_signal(signal.SIGSTOP)
os.waitid(os.P_PID, guard.pid, os.WSTOPPED)
print(guard.pid, flush=True)
signal.pause()
"""


def test_a_stopped_guard_keeps_no_connection_open_after_the_daemon_was_killed():
    client, server = socket.socketpair()
    command = [sys.executable, "-c", DAEMON_WITH_A_STOPPED_GUARD]
    with server, subprocess.Popen(command, stdin=client, stdout=subprocess.PIPE) as process:
        client.close()
        guard = os.pidfd_open(int(process.stdout.readline()))
        try:
            process.kill()
            server.settimeout(WITHIN_S)
            assert server.recv(1) == b""
        finally:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(guard, signal.SIGKILL)
            os.close(guard)
