"""Commands and connections pass through the nested kernel's tunnel. Both ends run here."""

import os
import random
import shlex
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest
from pmxcfs_lab.nested_kernel import command
from pmxcfs_lab.nested_kernel.tunnel import SERVICE, Tunnel, in_thread
from pmxcfs_lab.node import control
from pmxcfs_lab.node.forward import RESET_ON_CLOSE


@pytest.fixture
def forward():
    """Return a function that forwards a listener's clients to the other end."""
    ends = socket.socketpair()
    serve = partial(command.serve, publish=lambda: None)
    tunnels = [Tunnel(end.fileno(), serve, is_host=end is ends[0]) for end in ends]
    threads = [in_thread(tunnel.run) for tunnel in tunnels]
    sockets = list(ends)

    def forward(listener, port):
        sockets.append(listener)
        threads.append(in_thread(tunnels[0].forward, listener, port))

    yield forward
    for each in sockets:
        each.shutdown(socket.SHUT_RDWR)
    for thread in threads:
        thread.join()
    for each in sockets:
        each.close()


@pytest.fixture
def shell(forward):
    """Return a function that runs a script, in which `$THERE` is the client."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # a socket's path must be short
        forward(control.listen(Path(folder, "socket")), SERVICE)
        there = Path(folder, "there")
        client = f"{shlex.quote(sys.executable)} -m pmxcfs_lab.nested_kernel.client"
        there.write_text(f'#!/bin/sh\nexec {client} -i -e WORD {folder} "$@"\n')
        there.chmod(0o755)
        variables = os.environ | {"THERE": str(there)}
        yield partial(subprocess.run, shell=True, cwd=folder, env=variables, capture_output=True)


@pytest.fixture
def connect(forward):
    """Return a function that opens a connection through the tunnel, and returns both its ends."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        outer = socket.create_server(("127.0.0.1", 0))
        forward(outer, server.getsockname()[1])
        yield lambda: (socket.create_connection(outer.getsockname()), server.accept()[0])


def test_streams_variables_and_the_status_pass_through(shell):
    data = random.randbytes(300_000)
    done = shell("WORD=hi $THERE sh -c 'cat; echo $WORD >&2; exit 7'", input=data)
    assert (done.returncode, done.stdout, done.stderr) == (7, data, b"hi\n")


def test_the_umask_passes_through(shell):
    assert shell("umask 077; $THERE sh -c umask").stdout == b"0077\n"


@pytest.mark.parametrize("source", ["seq 3 | {}", "seq 3 >file; {} <file"], ids=["pipe", "file"])
def test_input_that_a_command_does_not_read_is_left_for_the_next(shell, source):
    script = "($THERE true; $THERE sh -c 'read n; echo read $n'; cat)"
    assert shell(source.format(script)).stdout == b"read 1\n2\n3\n"


def test_a_command_whose_output_is_closed_gets_sigpipe(shell):
    script = "mkfifo status; $THERE sh -c 'yes; echo $? >$0' $PWD/status | head -n 1; cat status"
    assert shell(script, input=b"").stdout == b"y\n141\n"


def test_a_nested_kernel_that_is_gone_is_the_labs_own_failure_and_a_cause_is_suggested(shell):
    done = shell("rm socket; $THERE true", input=b"")
    assert done.returncode == 125
    assert b"memory limit" in done.stderr


def test_a_command_that_cannot_start_is_not_taken_for_the_end_of_the_kernel(shell):
    done = shell("$THERE /absent", input=b"unread")
    assert done.returncode == 125
    assert b"cannot start a command: No such file" in done.stderr


def test_a_connection_that_nobody_reads_delays_no_other(connect):
    stuck, deaf = connect()
    client, server = connect()
    with stuck, deaf, client, server:
        stuck.settimeout(0.2)
        with pytest.raises(TimeoutError):
            stuck.sendall(bytes(64 << 20))
        client.sendall(b"question")
        client.shutdown(socket.SHUT_WR)
        assert server.recv(100, socket.MSG_WAITALL) == b"question"
        server.sendall(b"answer")
        assert client.recv(100) == b"answer"


def test_a_reset_stays_a_reset(connect):
    client, server = connect()
    with server:
        client.sendall(b"?")
        server.recv(1)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    with client, pytest.raises(ConnectionResetError):
        client.recv(1)
