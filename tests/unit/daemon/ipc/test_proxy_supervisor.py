"""The daemon's side of the IPC service with a real proxy, and without a daemon."""

import os
import resource
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import trio
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.ipc_client import IpcConnection

from pmxcfs.daemon.ipc import daemon_channel
from pmxcfs.daemon.ipc import proxy_supervisor as module
from pmxcfs.daemon.ipc.channel import CLIENT, REQUEST
from pmxcfs.daemon.ipc.freshness import SharedPage
from pmxcfs.daemon.ipc.protocol import encode_response
from pmxcfs.daemon.ipc.proxy_supervisor import IpcService
from tests.support.daemon_tools import shared_memory_of
from tests.support.log_capture import capture_logs
from tests.support.polling import until, until_async

NAME = f"pve2-unit-{os.getpid()}"
GID = os.getgid()
WITHIN_S = 30

needs_sandbox = pytest.mark.needs("namespaces")  # or the proxy logs that it is not confined


def echo(client, request):
    assert (client.pid, client.uid, client.gid) == (os.getpid(), os.geteuid(), GID)
    return encode_response(request[0], request[16:])


def frame_of(pid):
    return REQUEST.pack(0, 1, CLIENT.pack(pid, 0, 0, 0))


def ask(count, payload):
    """Send distinct requests, so that the proxy cannot answer any from its cache."""
    connection = IpcConnection(NAME.encode())
    for number in range(count):
        question = b"%d" % number + payload
        assert connection.ask(1, question) == (0, question)
    connection.close()


@needs_sandbox
async def test_pings_do_not_interleave_with_responses(nursery, monkeypatch):
    monkeypatch.setattr(module, "PING_PERIOD_S", 0.0001)
    with capture_logs() as logs, trio.fail_after(WITHIN_S):
        await nursery.start(IpcService(NAME, GID, echo).run)
        await trio.to_thread.run_sync(ask, 100, b"x" * 700_000)
        nursery.cancel_scope.cancel()
    assert logs == []


@needs_sandbox
async def test_hung_proxy_is_replaced_and_cleaned_up(nursery, monkeypatch):
    proxies = _count_proxies(monkeypatch)
    monkeypatch.setattr(module, "PING_PERIOD_S", 0.01)
    with capture_logs() as logs, trio.fail_after(WITHIN_S):
        await nursery.start(IpcService(NAME, GID, echo).run)
        client = await trio.to_thread.run_sync(IpcConnection, NAME.encode())
        assert shared_memory_of(proxies[0].pid)
        monkeypatch.setattr(module, "HEARTBEAT_STEP_S", 0.15)
        os.kill(proxies[0].pid, signal.SIGSTOP)
        await until_async(lambda: len(proxies) > 1)
        assert not shared_memory_of(proxies[0].pid)
        await trio.to_thread.run_sync(until, _answers)
        client.close()
        nursery.cancel_scope.cancel()
    assert [entry["event"] for entry in logs[:2]] == [
        "the IPC proxy process is not responding: killing it",
        "the IPC proxy process has exited: restarting it",
    ]


@needs_sandbox
async def test_service_failure_does_not_stop_the_daemon(nursery, monkeypatch):
    defects = [ValueError("on purpose")]

    def answer(client, request):
        if defects:
            raise defects[0]
        return echo(client, request)

    service = IpcService(NAME, GID, answer)
    with capture_logs() as logs, trio.fail_after(WITHIN_S):
        await nursery.start(service.run)
        with pytest.raises(OSError, match="no response"):
            await trio.to_thread.run_sync(ask, 1, b"")
        defects.clear()
        await trio.to_thread.run_sync(until, _answers)
        await until_async(lambda: service.trouble is None)
        nursery.cancel_scope.cancel()
    assert logs[0]["event"] == "the IPC service failed, restarting it"


async def test_proxy_out_of_descriptors_stays_idle_while_clients_wait(nursery, monkeypatch):
    proxies = _count_proxies(monkeypatch)

    def crowd():
        (proxy,) = proxies
        first = IpcConnection(NAME.encode())
        used = {int(entry.name) for entry in Path(f"/proc/{proxy.pid}/fd").iterdir()}
        none_left = min(set(range(len(used) + 1)) - used)
        limits = resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE, (none_left, limits[1]))
        line = socket.socket(socket.AF_UNIX)
        line.connect(f"\0{NAME}".ljust(108, "\0"))
        eventually(partial(_rests, proxy.pid), within_s=WITHIN_S)
        assert first.ask(1, b"x") == (0, b"x")
        resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE, limits)
        assert _answers()
        line.close()
        first.close()

    with trio.fail_after(WITHIN_S):
        await nursery.start(IpcService(NAME, GID, echo).run)
        await trio.to_thread.run_sync(crowd)
        assert len(proxies) == 1
        nursery.cancel_scope.cancel()


def _rests(pid):
    """Raise an error unless a process is sleeping at every sample."""
    states = {
        Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] for _ in range(500)
    }
    assert states == {"S"}


def _answers():
    try:
        ask(1, b"")
    except OSError:
        return False
    return True


def _count_proxies(monkeypatch):
    proxies = []
    start = subprocess.Popen

    def counted(*arguments, **options):
        proxies.append(start(*arguments, **options))
        return proxies[-1]

    monkeypatch.setattr(subprocess, "Popen", counted)
    return proxies


async def test_proxy_inherits_neither_working_directory_modules_nor_secrets(
    nursery, monkeypatch, tmp_path
):
    proxies = _count_proxies(monkeypatch)
    (tmp_path / "select.py").write_text(f"open({str(tmp_path / 'hijacked')!r}, 'w')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("A_PASSWORD", "of somebody")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, sys.path)))
    with trio.fail_after(WITHIN_S):
        await nursery.start(IpcService(NAME, GID, echo).run)
        environment = await trio.Path(f"/proc/{proxies[0].pid}/environ").read_bytes()
        assert await trio.to_thread.run_sync(_answers)
        nursery.cancel_scope.cancel()
    assert not (tmp_path / "hijacked").exists()
    assert b"A_PASSWORD" not in environment


async def test_request_flood_does_not_starve_other_tasks():
    """Readers of /etc/pve must not wait for all IPC clients, however many there are."""
    turns = []
    answered = []

    def answer(client, request):
        answered.append(len(turns))
        return encode_response(0, bytes(2**24 if len(answered) == 5 else 1))

    async def take_turns():
        while True:
            turns.append(len(answered))
            await trio.lowlevel.checkpoint()

    ours, theirs = socket.socketpair()
    line = daemon_channel.DaemonChannel(ours, SharedPage(), answer, lambda: None)
    requests = b"".join(frame_of(pid) for pid in range(1, 51))
    with theirs:
        theirs.sendall(requests)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(line.serve)
            nursery.start_soon(take_turns)
            await until_async(lambda: len(answered) >= 5)
            with trio.move_on_after(0.1):
                await trio.sleep_forever()
            nursery.cancel_scope.cancel()
        line.close()
    assert len(answered) == 5, "what the proxy does not take is not made either"
    assert len(set(answered)) > 1, "others had their turns in between"


async def test_partial_response_is_completed_before_the_next_begins(nursery):
    """Otherwise concurrent requests evict each other's cached data, and none completes."""
    pieces = []

    def answer(client, request):
        pieces.append(client.pid)
        return encode_response(0, b"") if pieces.count(client.pid) == 3 else None

    ours, theirs = socket.socketpair()
    line = daemon_channel.DaemonChannel(ours, SharedPage(), answer, lambda: None)
    with theirs, trio.fail_after(WITHIN_S):
        theirs.sendall(b"".join(map(frame_of, (1, 2))))
        nursery.start_soon(line.serve)
        await until_async(lambda: len(pieces) >= 6)
        nursery.cancel_scope.cancel()
    line.close()
    assert pieces == [1, 1, 1, 2, 2, 2]
