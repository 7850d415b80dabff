"""A forwarded port of the host belongs to one lab."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest
from pmxcfs_lab import Capability, LabError
from pmxcfs_lab.host import ports
from pmxcfs_lab.host.listen_address import LOOPBACK
from pmxcfs_lab.host.record import Layout, existing_labs
from pmxcfs_lab.plan import make_plan

from .fake_provider import FakeProvider, fake_lab


def bind(root, stack, fixed=0):
    """Bind a port for a lab that sees no other lab's files, as that of another user does."""
    layout = Layout("lab", root / "run", root / "state")
    layout.make_node_state("node1")
    ports.bind(layout, "node1", {80: fixed}, stack, print)
    return ports.host_ports(layout, "node1")[80]


def test_only_one_of_the_labs_that_start_together_gets_a_fixed_port(layout, tmp_path, monkeypatch):
    monkeypatch.setattr(FakeProvider, "capabilities", {Capability.PORTS})
    with ExitStack() as stack:
        port = bind(tmp_path / "earlier", stack)

    def start(name):
        plan = make_plan(name, 2)
        nodes = (replace(plan.nodes[0], ports=((80, port),)), plan.nodes[1])
        fake_lab(replace(layout, lab=name)).up(replace(plan, nodes=nodes))

    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(start, name) for name in "abcd"]
    [winner] = existing_labs(layout.state_root, layout.run_root)
    refusals = [str(each.exception()) for each in starts if each.exception()]
    assert refusals == [f'The host port {port} belongs to lab "{winner}".'] * 3


def test_a_port_is_only_bound_on_the_loopback_interface(layout):
    layout.make_node_state("node1")
    with ExitStack() as stack:
        [fd] = ports.bind(layout, "node1", {80: 0}, stack, print).values()
        with socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as bound:
            assert bound.getsockname()[0] == "127.0.0.1"


def test_a_port_that_does_not_listen_is_still_taken(tmp_path):
    with ExitStack() as stack:
        port = bind(tmp_path / "first", stack)
        with pytest.raises(LabError, match=f"cannot use the host port {port}"):
            bind(tmp_path / "second", stack, port)
        with pytest.raises(OSError, match="in use"):
            socket.create_server((LOOPBACK, port)).close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((LOOPBACK, port)).close()


def test_a_node_does_not_return_to_a_port_that_another_lab_has_taken(tmp_path):
    with ExitStack() as stack:
        port = bind(tmp_path / "first", stack)
    with ExitStack() as stack:
        bind(tmp_path / "second", stack, port)
        assert bind(tmp_path / "first", stack) != port
