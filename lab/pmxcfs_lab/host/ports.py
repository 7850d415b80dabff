"""The host's side of forwarded ports: their sockets, their forwarder, and their faults."""

import json
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, QUICK_POLL_S, wait_while
from pmxcfs_lab.host import container, processes
from pmxcfs_lab.host.listen_address import listen_address
from pmxcfs_lab.host.record import Layout, existing_labs, lab_lock, read_record
from pmxcfs_lab.node import forward
from pmxcfs_lab.plan import IN_NESTED_KERNEL, Plan

APPLIED_WITHIN_S = 20.0 * PATIENCE


def host_ports(layout: Layout, node: str) -> dict[int, int]:
    """Return the host's port for each forwarded port of a node."""
    try:
        stored = json.loads(layout.ports(node).read_text())
    except FileNotFoundError:
        return {}
    return {int(port): outer for port, outer in stored.items()}


@contextmanager
def reserving(layout: Layout, plan: Plan) -> Iterator[None]:
    """Keep other labs from a new lab's fixed ports, until the caller has stored the plan.

    Raises LabError if one is taken. A lab also owns its ports while its nodes are not running.
    """
    container.require_published(plan)
    fixed = {outer: node.name for node in plan.nodes for _, outer in node.ports if outer}
    with lab_lock(layout.run_root / ".ports", APPLIED_WITHIN_S) if fixed else nullcontext():
        for port, node in fixed.items():
            for lab in existing_labs(layout.state_root, layout.run_root):
                if port in _owned_ports(replace(layout, lab=lab)):
                    advice = "Remove that lab, or choose another port."
                    raise LabError(f'The host port {port} belongs to lab "{lab}".', advice)
            _fixed_socket(node, port).close()
        yield


def _owned_ports(layout: Layout) -> Iterator[int]:
    record = read_record(layout.record)
    if record:
        for node in record.plan.nodes:
            yield from (outer for _, outer in node.ports)
            yield from host_ports(layout, node.name).values()


def bind(
    layout: Layout,
    node: str,
    wanted: Mapping[int, int],
    stack: ExitStack,
    say: Callable[[str], None],
) -> dict[str, int]:
    """Bind the sockets for `Plan.forwarded`, and return their descriptors by the node's port.

    A port that is not fixed keeps its number of the previous boot, if that is free.
    """
    before = host_ports(layout, node)
    sockets = {}
    for port, fixed in wanted.items():
        try:
            listener = _fixed_socket(node, fixed) if fixed else bound_socket(before.get(port, 0))
        except OSError:
            say(
                f"{node}: host port {before.get(port)} is in use, so another port is forwarded; "
                "to see the new port, run `pmxcfs-lab status`"
            )
            listener = bound_socket(0)
        sockets[str(port)] = stack.enter_context(listener)
    _store(layout.ports(node), {port: one.getsockname()[1] for port, one in sockets.items()})
    return {port: one.fileno() for port, one in sockets.items()}


def start_forwarder(
    layout: Layout,
    plan: Plan,
    node: str,
    enter: Sequence[str],
    say: Callable[[str], None],
    tunnel: Sequence[str] = (),
) -> None:
    """Start or restart the forwarder of a node. `enter` runs a command in the node's network.

    If nothing can, `tunnel` is the command that `forward.serve` runs for each connection.
    """
    if not (wanted := plan.forwarded(node)):
        return
    stop_forwarders(layout, node)
    folder = _folder(layout, node)
    (folder / forward.APPLIED).unlink(missing_ok=True)
    with ExitStack() as stack:
        listeners = bind(layout, node, wanted, stack, say)
        argv = [*enter, sys.executable, "-Pm", forward.__name__, str(folder), json.dumps(listeners)]
        record = layout.run / f"{node}.forwarder"
        log = layout.node_state(node) / "init.log"
        processes.spawn([*argv, *tunnel], record, log, pass_fds=list(listeners.values()))
    wait_for_forwarder(layout, node)


def stop_forwarders(layout: Layout, node: str = "*") -> None:
    """End the processes of `start_forwarder`, by default those of all nodes."""
    for record in layout.run.glob(f"{node}.forwarder"):
        processes.kill_and_wait(record, as_group=True)


def faults(layout: Layout, node: str) -> forward.Faults:
    """Return the faults of a node's ports."""
    return forward.read_faults(_folder(layout, node) / forward.FAULTS) or {}


def set_faults(layout: Layout, node: str, wanted: forward.Faults) -> None:
    """Replace the faults of a node's ports. They also apply after a reboot."""
    if wanted != faults(layout, node):
        _store(_folder(layout, node) / forward.FAULTS, wanted)


def wait_for_forwarder(layout: Layout, node: str) -> None:
    """Wait until a node's forwarder applies the faults that are set."""

    def reason() -> str | None:
        applied = forward.read_faults(_folder(layout, node) / forward.APPLIED)
        return None if applied == faults(layout, node) else "their forwarder does not respond"

    hint = "`pmxcfs-lab up` starts it again, or on a machine `pmxcfs-lab reboot NODE`."
    wait_while(reason, APPLIED_WITHIN_S, f"The ports of {node} were not ready", hint, QUICK_POLL_S)


def _folder(layout: Layout, node: str) -> Path:
    return layout.node_state(node) / "agent"


def _store(path: Path, value: object) -> None:
    new = path.with_suffix(".new")
    new.write_text(json.dumps(value))
    new.rename(path)


def _fixed_socket(node: str, port: int) -> socket.socket:
    try:
        return bound_socket(port)
    except OSError as error:
        message = f"{node} cannot use the host port {port}: {error.strerror}."
        raise LabError(message, "Choose another port, or 0 for any free one.") from None


def bound_socket(port: int) -> socket.socket:
    """Return a socket that holds a port, or any free one for 0, but does not listen."""
    if IN_NESTED_KERNEL:
        port = container.port_on_host(port)
    with socket.socket() as bound:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((listen_address(), port))
        # A socket only keeps its port after it has stopped listening if it asked for that number.
        if not port:
            return bound_socket(bound.getsockname()[1])
        # Many sockets can bind one port, but the kernel lets only one of them listen.
        forward.set_listening(bound, True)
        forward.set_listening(bound, False)
        return bound.dup()
