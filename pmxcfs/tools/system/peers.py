"""Looks for signs of life of other hosts. No observation proves that one is off."""

import socket
import ssl
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from pmxcfs.core.corosync.running import run_tool
from pmxcfs.core.corosync_conf.parser import Configuration, Host, ip_of
from pmxcfs.core.corosync_conf.this_host import has_address, resolve
from pmxcfs.tools.system.host import ARP_S_MAX

SSH_PORT: Final = 22
WEB_PORT = 8006
HOSTS: Final = Path("/etc/hosts")


def addresses_in(hosts: bytes, name: str) -> list[str]:
    """Return the addresses of a name in the content of an /etc/hosts."""
    lines = (line.partition("#")[0].split() for line in hosts.decode(errors="replace").splitlines())
    return [words[0] for words in lines if name in words[1:] and ip_of(words[0])]


def answering(addresses: Mapping[str, Iterable[str]]) -> dict[str, str]:
    """Return the hosts for which another machine answers, each with that address."""
    names = {
        str(ip): name for name in addresses for each in addresses[name] for ip in resolve(each)
    }
    foreign = [each for each in names if not has_address(each)]
    with ThreadPoolExecutor(32) as pool:
        results = zip(foreign, pool.map(answers, foreign), strict=True)
        return {names[address]: address for address, is_there in results if is_there}


def may_run_corosync(address: str, port: int) -> bool:
    """Whether a machine takes packets for corosync. Without one, its kernel rejects them.

    The only node of a cluster rejects them too, since its corosync opens no port.
    """
    for _ in range(3):
        with suppress(OSError), _udp_socket(address) as probe:
            probe.settimeout(1)
            probe.connect((address, port))
            probe.send(b"\0")
            try:
                probe.recv(1)
            except ConnectionRefusedError:
                return False
    return True


def has_certificate_from(authority: bytes, address: str) -> bool:
    """Whether a host's web interface has a certificate that this root certificate has signed."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    with suppress(OSError, ValueError):
        context.load_verify_locations(cadata=authority.decode("ascii"))
        with socket.create_connection((address, WEB_PORT), ARP_S_MAX) as connection:
            context.wrap_socket(connection).close()
        return True
    return False


def has_route(address: str) -> bool:
    """Whether packets for an address have a way to go. A loopback address names no host."""
    with suppress(OSError), _udp_socket(address) as probe:
        probe.connect((address, SSH_PORT))  # this sends nothing
        return not ip_address(address).is_loopback
    return False


def _udp_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def answers(address: str) -> bool:
    """Whether a connection is accepted or refused, or else ARP or a ping is answered.

    A host behind its firewall still answers ARP, but only in its own subnet.
    """
    run_tool("ip", "neighbour", "flush", "to", address)  # an old answer is no evidence
    try:
        socket.create_connection((address, SSH_PORT), ARP_S_MAX).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        if "REACHABLE" in (run_tool("ip", "neighbour", "show", "to", address) or ""):
            return True
        return " ttl=" in (run_tool("ping", "-n", "-c3", "-i0.2", "-w1", address) or "")
    return True


def may_be_member(cluster: Configuration, node: Host) -> bool:
    """Whether a machine at one of a node's addresses may run the cluster's corosync."""
    return any(
        may_run_corosync(address, cluster.port(link))
        for link, name in node.by_link.items()
        for address in answering({node.name: [name]}).values()
    )
