"""Notifications to systemd: readiness, status and watchdog."""

import os
import socket

import pytest
import trio
import trio.testing

from pmxcfs.daemon.process.systemd import ServiceManager, supervisor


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


async def test_notification_refused_by_a_full_queue_is_resent(manager, autojump_clock):
    """Otherwise systemd would kill a healthy daemon, because it missed the ready notification."""
    ours = ServiceManager(manager.getsockname(), watchdog_s=60)
    for _ in range(2000):
        ours.notify_stopping()
    ours.notify_ready("standalone", "/etc/pve")
    assert not any("READY" in word for word in heard(manager))
    with trio.move_on_after(1):
        await ours.ping_watchdog()
    assert heard(manager) == ["READY=1\nSTATUS=standalone, mounted on /etc/pve\nWATCHDOG=1\n"]


def test_failure_reason_is_sent_as_one_status_line(manager):
    ServiceManager(manager.getsockname()).notify_failure("no room\nREADY=1")
    assert heard(manager) == ["STATUS=no room READY=1\n"]


def test_full_notification_queue_does_not_block(manager):
    ours = ServiceManager(manager.getsockname())
    for _ in range(2000):  # more than the socket's queue holds
        ours.notify_ready("again", "/etc/pve")
    assert 0 < len(heard(manager)) < 2000


def test_missing_notification_socket_is_ignored(tmp_path):
    ServiceManager(str(tmp_path / "nobody")).notify_ready("cluster", "/etc/pve")
    ServiceManager().notify_ready("cluster", "/etc/pve")


def test_notification_variables_are_removed_from_the_environment():
    environment = {
        "NOTIFY_SOCKET": "/run/notify",
        "WATCHDOG_USEC": "60000000",
        "WATCHDOG_PID": str(os.getppid()),
        "PATH": "/bin",
    }
    assert supervisor(environment).watchdog_s == 60
    assert environment == {"PATH": "/bin"}


@pytest.mark.parametrize(
    "environment",
    [
        {"WATCHDOG_USEC": "0"},
        {"WATCHDOG_USEC": "often"},
        {},
    ],
)
def test_watchdog_without_a_valid_timeout_is_off(environment):
    assert supervisor(environment).watchdog_s is None
