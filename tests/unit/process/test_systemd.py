"""What the service manager hears of us, and what it does not."""

import os
import socket

import pytest
import trio
import trio.testing

from pmxcfs.process.systemd import ServiceManager, supervisor


@pytest.fixture
def manager(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        listener.setblocking(False)
        yield listener


def heard(manager):
    words = []
    try:
        while True:
            words.append(manager.recv(4096).decode())
    except BlockingIOError:
        return words


def test_an_abstract_socket_is_found():
    name = f"pmxcfs-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("\0" + name)
        ServiceManager("@" + name).notify_stopping()
        assert listener.recv(4096) == b"STOPPING=1\n"


async def test_a_word_that_a_full_queue_has_refused_is_said_again(manager, autojump_clock):
    """Else systemd would end a daemon that works, since it never heard that it is ready."""
    ours = ServiceManager(manager.getsockname(), watchdog_s=60)
    for _ in range(2000):
        ours.notify_stopping()
    ours.notify_ready("standalone", "/etc/pve")
    assert not any("READY" in word for word in heard(manager))
    with trio.move_on_after(1):
        await ours.ping_watchdog()
    assert heard(manager) == ["READY=1\nSTATUS=standalone, mounted on /etc/pve\nWATCHDOG=1\n"]


def test_why_it_ends_is_one_line_of_its_status(manager):
    ServiceManager(manager.getsockname()).notify_failure("no room\nREADY=1")
    assert heard(manager) == ["STATUS=no room READY=1\n"]


def test_a_manager_that_takes_nothing_does_not_hold_us_up(manager):
    ours = ServiceManager(manager.getsockname())
    for _ in range(2000):  # more than the socket's queue holds
        ours.notify_ready("again", "/etc/pve")
    assert 0 < len(heard(manager)) < 2000


def test_a_manager_that_is_gone_is_not_missed(tmp_path):
    ServiceManager(str(tmp_path / "nobody")).notify_ready("cluster", "/etc/pve")
    ServiceManager().notify_ready("cluster", "/etc/pve")


def test_our_children_cannot_speak_for_us():
    environment = {
        "NOTIFY_SOCKET": "/run/notify",
        "WATCHDOG_USEC": "60000000",
        "WATCHDOG_PID": str(os.getpid()),
        "PATH": "/bin",
    }
    assert supervisor(environment).watchdog_s == 60
    assert environment == {"PATH": "/bin"}


@pytest.mark.parametrize(
    "environment",
    [
        {"WATCHDOG_USEC": "60000000", "WATCHDOG_PID": "1"},
        {"WATCHDOG_USEC": "0"},
        {"WATCHDOG_USEC": "often"},
        {},
    ],
)
def test_a_watchdog_that_is_not_ours_is_not_spoken_to(environment):
    assert supervisor(environment).watchdog_s is None
