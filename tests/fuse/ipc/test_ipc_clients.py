"""Numerous, slow, dead or hostile IPC clients affect neither other clients nor the mount."""

import contextlib
import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
from errno import EAGAIN, ECHRNG
from pathlib import Path

import pytest
from pmxcfs_lab import ipc_client

from tests.support.daemon import Daemon
from tests.support.daemon_tools import (
    ask_as,
    connect,
    descriptors_of,
    proxy_of,
    resident_kib_of,
    shared_memory_of,
)
from tests.support.polling import until

WITHIN_S = 60

MEMBERS, SET_STATUS, GET_STATUS, FILE = 2, 4, 5, 6

DISCONNECT = -3
"""The request id with which libqb's clients disconnect."""

KILLED = """
import os, signal, sys
exec(sys.stdin.read())
clients = [IpcConnection(sys.argv[1].encode()) for _ in range(3)]
clients[0].ask(2)
clients[1].send(2)
print("connected", flush=True)
signal.pause()
"""


POINTING = """
import glob, os, socket, sys
os.setgroups([])
os.setresgid(33, 33, 33)
os.setresuid(33, 33, 33)
client = IpcConnection(sys.argv[1].encode())
assert client.ask(2)[0] == 0
for header in glob.glob(f"/dev/shm/qb-*-{os.getpid()}-*/qb-{sys.argv[2]}-*-header"):
    with open(header, "r+b") as file:
        file.seek(4 * int(sys.argv[3]))
        file.write(int(sys.argv[4]).to_bytes(4, "little"))
    if sys.argv[2] == "response":
        client.send(2)
    for fd in range(3, 64):
        try:
            socket.socket(fileno=os.dup(fd)).send(b"!")
        except OSError:
            pass
    break
else:
    sys.exit("there is no such ring")
os._exit(0)  # skip the client library's cleanup
"""


@pytest.fixture
def own_daemon(new_daemon):
    """Return a separate daemon, whose proxy the test may damage."""
    daemon = new_daemon()
    daemon.start("-l")
    proxy = proxy_of(daemon)
    yield daemon
    assert daemon.stop() == 0
    assert not shared_memory_of(proxy)


def name(text):
    return text.ljust(256, b"\0")


def test_sixty_concurrent_clients_get_their_own_responses(daemon):
    clients = [connect(daemon) for _ in range(60)]
    wrong = []

    def ask(number):
        key = name(b"kv/client%d" % number)
        for turn in range(10):
            value = b"%d of %d" % (turn, number)
            clients[number].ask(SET_STATUS, key + value)
            if clients[number].ask(GET_STATUS, key + name(b"")) != (0, value):
                wrong.append(f"{number}: {turn}")
        clients[number].ask(SET_STATUS, key)
        clients[number].close()

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(60)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WITHIN_S)
    assert wrong == []


def test_killed_client_leaks_no_resources(daemon):
    proxy = proxy_of(daemon)
    others, descriptors = shared_memory_of(proxy), descriptors_of(proxy)
    script = Path(ipc_client.__file__).read_text()
    with subprocess.Popen(
        [sys.executable, "-c", KILLED, daemon.ipc_name],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(script)
        client.stdin.close()
        assert client.stdout.readline() == "connected\n"
        assert len(shared_memory_of(proxy) - others) == 3
        client.kill()
    until(lambda: shared_memory_of(proxy) <= others, within_s=WITHIN_S)
    until(lambda: descriptors_of(proxy) <= descriptors, within_s=WITHIN_S)


def test_client_that_does_not_read_does_not_block_others(daemon, place):
    (place / "file").write_bytes(bytes(900_000))
    slow, other = connect(daemon), connect(daemon)
    for _ in range(3):
        slow.send(FILE, place.name.encode() + b"/file\0")
    for _ in range(20):
        assert other.ask(MEMBERS)[0] == 0
    assert [len(slow.receive()[1]) for _ in range(3)] == [900_000] * 3
    slow.close()
    other.close()


def test_idle_client_does_not_block_others(daemon):
    silent = [socket.socket(socket.AF_UNIX) for _ in range(150)]
    for line in silent:
        line.connect(f"\0{daemon.ipc_name}".ljust(108, "\0"))
    # Rejected: the connection limit is reached.
    until(lambda: len(_readable(silent)) >= 150 - 128, within_s=WITHIN_S)
    until(lambda: _can_connect(daemon), within_s=WITHIN_S)
    until(lambda: len(_readable(silent)) == 150, within_s=WITHIN_S)  # idle connections time out
    for line in silent:
        line.close()


@pytest.mark.parametrize(("requests", "flags"), [(1, socket.MSG_OOB), (2, 0)])
def test_requests_without_their_wake_up_bytes_do_not_hang_the_proxy(own_daemon, requests, flags):
    client = connect(own_daemon)
    fd = _socket_descriptors(own_daemon)[-1]
    one, other_end = socket.socketpair()
    with socket.socket(fileno=os.dup(fd)) as line, one, other_end:
        os.dup2(one.fileno(), fd)
        for _ in range(requests):
            client.send(MEMBERS)
        os.dup2(line.fileno(), fd)
        line.send(b"!", flags)
    assert connect(own_daemon).ask(MEMBERS)[0] == 0
    assert client.receive()[0] == 0


def test_a_hostile_client_may_end_the_proxy_but_not_the_file_system(own_daemon):
    proxy = proxy_of(own_daemon)
    client = connect(own_daemon)
    for directory in shared_memory_of(proxy):
        for file in Path("/dev/shm", directory).iterdir():
            os.truncate(file, 0)
    with socket.socket(fileno=os.dup(_socket_descriptors(own_daemon)[-1])) as line:
        line.send(b"!")
    until(lambda: any("restarting it" in text for text in own_daemon.log), within_s=WITHIN_S)
    (own_daemon.mountpoint / "file").write_bytes(b"the mount lives")
    until(lambda: _can_connect(own_daemon), within_s=WITHIN_S)
    assert connect(own_daemon).ask(FILE, b"file\0") == (0, b"the mount lives")
    assert not shared_memory_of(proxy)
    assert client is not None


@pytest.mark.parametrize("ring", ["request", "response"])
@pytest.mark.parametrize("number", [0, 1, 2], ids=["write", "read", "size"])
@pytest.mark.parametrize("value", [0x0007_FFFF, 0x7FFF_FFFF, 0xFFFF_FFFF])
def test_corrupted_ring_pointers_do_not_affect_other_clients(pointed_at, ring, number, value):
    daemon = pointed_at
    until(lambda: _is_listened(daemon), within_s=WITHIN_S)
    script = Path(ipc_client.__file__).read_text() + POINTING
    subprocess.run(
        [sys.executable, "-", daemon.ipc_name, ring, str(number), str(value)],
        input=script.encode(),
        check=True,
        timeout=WITHIN_S,
    )
    for turn in range(3):
        (daemon.mountpoint / "file").write_bytes(b"the mount lives %d" % turn)
        assert _ask_again(daemon, FILE, b"file\0") == (0, b"the mount lives %d" % turn)


@pytest.fixture(scope="module")
def pointed_at(tmp_path_factory):
    """Return a daemon whose proxy may crash repeatedly."""
    daemon = Daemon(tmp_path_factory.mktemp("pointed"))
    daemon.start("-l")
    yield daemon
    proxy = proxy_of(daemon)
    assert daemon.stop() == 0
    assert not shared_memory_of(proxy)


def _ask_again(daemon, number, payload):
    """Send a request as the tools do: reconnect and retry if the connection is lost."""
    for _ in range(2):
        until(lambda: _is_listened(daemon), within_s=WITHIN_S)
        with contextlib.suppress(OSError):
            client = connect(daemon)
            answer = client.ask(number, payload)
            client.close()
            return answer
    raise AssertionError("no answer over two connections")


def _is_listened(daemon):
    with socket.socket(socket.AF_UNIX) as line:
        return line.connect_ex(f"\0{daemon.ipc_name}".ljust(108, "\0")) == 0


def test_client_cannot_make_the_proxy_remove_arbitrary_files(own_daemon, tmp_path):
    victim = tmp_path / "victim"
    victim.write_text("mine")
    client, proxy = connect(own_daemon), proxy_of(own_daemon)
    assert client.ask(MEMBERS)[0] == 0
    for directory in shared_memory_of(proxy):
        for header in Path("/dev/shm", directory).glob("*-header"):
            with header.open("r+b") as file:
                file.seek(12)  # the header and data file names follow three integers
                file.write((bytes(victim).ljust(4096, b"\0")) * 2)
    client.close()
    assert connect(own_daemon).ask(MEMBERS)[0] == 0
    until(lambda: len(shared_memory_of(proxy)) == 2, within_s=WITHIN_S)
    assert victim.read_text() == "mine"


@pytest.mark.tier("ci")
def test_the_last_connections_are_reserved_for_root(own_daemon):
    with contextlib.ExitStack() as stack:
        for _ in range(1024 - 128):
            stack.callback(connect(own_daemon, 4096).close)
        assert ask_as(33, 33, own_daemon, [(MEMBERS, b"")]) == EAGAIN
        [(error, _)] = ask_as(0, 0, own_daemon, [(MEMBERS, b"")])
        assert error == 0


def test_the_proxy_sees_nothing_but_shared_memory(own_daemon):
    proxy = proxy_of(own_daemon)
    root = Path(f"/proc/{proxy}/root")
    assert [path.name for path in root.iterdir()] == ["dev"]
    assert [path.name for path in (root / "dev").iterdir()] == ["shm"]
    capabilities = Path(f"/proc/{proxy}/status").read_text().partition("CapEff:")[2].split()[0]
    # To create, chown and remove the clients' files, and IPC_LOCK if the tests have it.
    assert int(capabilities, 16) & ~(1 << 14) == 0b1011


def test_proxy_does_not_follow_symlinks_in_shared_memory(
    own_daemon,
):
    """Otherwise a client could get any shared memory file, such as corosync's with all writes."""
    mounts = Path(f"/proc/{proxy_of(own_daemon)}/mountinfo").read_text().splitlines()
    (options,) = [fields[5] for fields in map(str.split, mounts) if fields[4] == "/dev/shm"]
    assert "nosymfollow" in options.split(",")


def test_a_killed_proxy_is_replaced(own_daemon):
    client, proxy = connect(own_daemon), proxy_of(own_daemon)
    assert client.ask(MEMBERS)[0] == 0
    os.kill(proxy, signal.SIGKILL)
    with pytest.raises(OSError, match="no response"):
        client.ask(MEMBERS)
    until(lambda: _can_connect(own_daemon), within_s=WITHIN_S)
    assert connect(own_daemon).ask(MEMBERS)[0] == 0
    assert not shared_memory_of(proxy)


def test_proxy_exits_when_the_daemon_is_killed(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    proxy, client = proxy_of(daemon), connect(daemon)
    assert client.ask(MEMBERS)[0] == 0
    os.kill(daemon.pid, signal.SIGKILL)
    until(lambda: not Path(f"/proc/{proxy}").exists(), within_s=WITHIN_S)
    assert not shared_memory_of(proxy)
    daemon.kill()
    daemon.detach()


def test_daemon_waits_for_an_ipc_name_that_is_in_use(tmp_path):
    first, second = Daemon(tmp_path / "1"), Daemon(tmp_path / "2")
    second.ipc_name = first.ipc_name
    first.start("-l")
    second.start("-l")
    assert any("another process already serves IPC clients" in text for text in second.log)
    assert first.stop() == 0
    until(lambda: _can_connect(second), within_s=WITHIN_S)
    assert second.stop() == 0
    assert len(second.complaints) == 1


def test_random_requests_cause_no_crash_or_leak(own_daemon):
    """The requests have arbitrary ids and sizes, and wrong sizes in their headers."""
    chance = random.Random(20261122)
    daemon = own_daemon  # the memory of a shared one depends on the tests before
    proxy, client = proxy_of(daemon), connect(daemon)
    canary = name(b"kv/canary")
    assert client.ask(SET_STATUS, canary + b"alive") == (0, b"")

    def rush(count):
        for _ in range(count):
            number = chance.choice([*range(16), chance.randrange(-(2**31), 2**31)])
            size = chance.choice([chance.randrange(64), chance.randrange(2000), 1 << 20])
            payload = _payload(chance, min(size, (1 << 20) - 16))
            lie = chance.choice([None, None, *range(-2, 20), chance.randrange(1 << 31)])
            if number not in (SET_STATUS, DISCONNECT):
                error, answer = client.ask(number, payload, lie)
                assert not (error and answer[16 if number & 1 << 30 else 0 :])  # after the header
                assert number in range(1, 14) or error

    rush(400)  # until the buffers for large requests have their size
    descriptors = descriptors_of(proxy), descriptors_of(daemon.pid)
    memory_kib = resident_kib_of(proxy) + resident_kib_of(daemon.pid)
    rush(600)
    assert client.ask(GET_STATUS, canary + name(b"")) == (0, b"alive")
    assert client.ask(14) == (ECHRNG, b"")
    client.ask(SET_STATUS, canary)
    client.close()
    assert proxy_of(daemon) == proxy
    assert (descriptors_of(proxy), descriptors_of(daemon.pid)) <= descriptors
    # The requests had over 150 MiB. The daemon may keep 16 MiB of freed memory.
    assert resident_kib_of(proxy) + resident_kib_of(daemon.pid) < memory_kib + 32 * 1024


def test_random_www_data_requests_change_nothing_and_leak_no_secret(daemon):
    chance = random.Random(20261130)
    secret = daemon.mountpoint / "priv" / "key"
    secret.parent.mkdir(exist_ok=True)
    secret.write_bytes(b"the secret")
    client = connect(daemon)
    assert client.ask(FILE, b"priv/key\0") == (0, b"the secret")
    questions = [
        (chance.choice([*range(16), FILE, FILE]), _payload(chance, chance.randrange(700)))
        for _ in range(1500)
    ]
    version = client.ask(1)
    answers = ask_as(33, 33, daemon, questions)
    assert isinstance(answers, list)
    for (number, payload), (error, answer) in zip(questions, answers, strict=True):
        assert b"the secret" not in answer, (number, payload)
        assert not (error and answer[16 if number & 1 << 30 else 0 :])  # after the header
    assert client.ask(1) == version
    client.close()
    secret.unlink()


def _payload(chance, size):
    kind = chance.randrange(3)
    if kind == 0:
        return bytes(size)
    if kind == 1:
        return (chance.randbytes(97) * (size // 97 + 1))[:size]
    text = chance.choice([b"nodes/", b"priv/key\0", b"name\0", b"\x64\0\0\0\1lock\0", b"\6\5\4"])
    return (text * (size // len(text) + 1))[:size]


def _can_connect(daemon):
    try:
        connect(daemon).close()
    except OSError:
        return False
    return True


def _readable(lines):
    return select.select(lines, [], [], 0)[0]


def _socket_descriptors(daemon):
    """Return our own descriptors that are connected to a daemon's proxy, oldest first."""
    descriptors = sorted(int(entry.name) for entry in Path("/proc/self/fd").iterdir())
    return [fd for fd in descriptors if _peer(fd).startswith(f"\0{daemon.ipc_name}")]


def _peer(fd):
    try:
        with socket.socket(fileno=os.dup(fd)) as line:
            peer = line.getpeername()
    except OSError:
        return ""
    return peer.decode() if isinstance(peer, bytes) else str(peer)
