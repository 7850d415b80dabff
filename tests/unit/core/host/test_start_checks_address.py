"""The choice of the address that a node publishes to the others."""

import socket

import pytest

from pmxcfs.core.host import start_checks
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.options import Options
from pmxcfs.daemon.node.own_address import own_address


def resolving(*texts):
    def getaddrinfo(*_, **__):
        if not texts:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (text, 0)) for text in texts]

    return getaddrinfo


@pytest.mark.parametrize(
    ("found", "chosen"),
    [
        (["10.0.0.1"], "10.0.0.1"),
        (["127.0.1.1", "::1", "10.0.0.1", "10.0.0.2"], "10.0.0.1"),
        (["fe80::1%eth0"], "fe80::1%eth0"),
        (["127.0.0.1", "127.0.1.1", "::1"], None),
        ([], None),
    ],
)
def test_first_non_loopback_address_is_chosen(monkeypatch, found, chosen):
    monkeypatch.setattr(socket, "getaddrinfo", resolving(*found))
    assert start_checks.resolve("node1") == chosen


async def test_host_name_with_only_a_loopback_address_prevents_startup(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolving("127.0.1.1"))
    with pytest.raises(StartError, match="add a line to /etc/hosts that maps node1 "):
        await own_address(Options("node1"))


async def test_explicit_node_name_need_not_resolve(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolving())
    assert await own_address(Options("node1", has_given_name=True)) is None


async def test_address_is_resolved_from_the_host_name(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolving("10.0.0.1"))
    assert await own_address(Options("node1")) == "10.0.0.1"


async def test_configured_address_is_the_fallback_unless_the_node_was_removed(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolving("127.0.1.1"))
    assert await own_address(Options("node1"), "10.0.0.7") == "10.0.0.7"
    assert await own_address(Options("node1"), "10.0.0.7", is_removed=True) is None
