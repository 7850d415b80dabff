"""Checks that a new host can safely join a cluster, by listening for corosync's pings.

``cluster invite`` adds the new host to corosync.conf, and gives it a copy of that file. From then
on, every running corosync pings the new host. The pings show which nodes are up, and that no
firewall blocks them.

A ping from a node that is missing in the copy means that the copy is outdated. The new host must
not start corosync with it.
"""

import socket
import struct
import time
from collections import Counter
from collections.abc import Set as AbstractSet

from pmxcfs.core.corosync_conf.parser import Configuration, Host
from pmxcfs.core.corosync_conf.this_host import interface_addresses, resolve
from pmxcfs.core.errors import CommandError
from pmxcfs.core.terminal.output import join_words, notes, quote_argument

LISTEN_S_MIN = 8.0
TURN_S_MAX = 25.0
"""How long a joining host waits for hosts that were invited before it to join first."""


def wait_for_turn(cluster: Configuration, own: Host) -> None:
    """Wait until the hosts that were invited to the cluster before this one have started corosync.

    A host counts as started once its corosync (knet) pings arrive here. If an invited host stays
    silent for ``TURN_S_MAX`` seconds, stop waiting for it. If pings cannot be observed, for example
    with a transport other than knet/UDP, return without waiting or checking anything.

    Raises:
        CommandError: not even the existing cluster nodes ping this host, or a ping comes from an
            address that is not in ``cluster``.
    """
    # The order matters: the corosync.conf of a host that was invited earlier does not list this
    # host. Its corosync cannot join once the cluster has a member that it does not know.
    others = [each for each in cluster.hosts if each != own]
    earlier = {each for each in others if each.is_invited and each.node_id < own.node_id}
    known = {str(ip): each for each in others for name in each.addresses for ip in resolve(name)}
    # knet pings four times per token timeout.
    token_ms = cluster.number("totem.token", 3000) + 650 * len(others)
    listen_s_max = max(LISTEN_S_MIN, 2 * token_ms / 1000)
    deadline_s = 0.0
    awaited = None
    while others and (senders := ping_senders(cluster, own, listen_s_max)) is not None:
        if not senders:
            ports = join_words([str(cluster.port(link)) for link in own.links])
            raise CommandError(
                f"no packet from the cluster's corosync reaches {own.name}. Open UDP port {ports} "
                f"between all hosts, and check that corosync is running on {others[0].name}. If "
                f"the invitation was revoked, get a new one: {invite_command(cluster, own)}\nTo "
                f"skip this check: {invite_command(cluster, own)} --force"
            )
        # With an outdated node list, corosync could never join, and each of its attempts would
        # stall the cluster.
        if unlisted := sorted(senders - known.keys()):
            raise CommandError(
                f"the invitation is out of date: it does not list {join_words(unlisted)}, whose "
                f"corosync pings {own.name}. Get a new one: {invite_command(cluster, own)}\nIf "
                "the pings come from another cluster that still lists this host, skip this check: "
                f"{invite_command(cluster, own)} --force"
            )
        absent = earlier - {known[each] for each in senders}
        if absent and absent != awaited:
            names = join_words(sorted(each.name for each in absent))
            notes.print(f"waiting up to {TURN_S_MAX:.0f} s for {names} to join first ...")
            deadline_s = time.monotonic() + TURN_S_MAX
            awaited = absent
        if not absent or time.monotonic() > deadline_s:
            return


def invite_command(cluster: Configuration, own: Host) -> str:
    """Return the shell command that fetches a new invitation and joins this host with it."""
    member = next((each.address for each in cluster.hosts if each != own and each.votes), "MEMBER")
    invite = f"pmxcfs-ctl cluster invite {own.name} {' '.join(own.addresses)}"
    return f"ssh {quote_argument(member)} {invite} | pmxcfs-ctl cluster join"


def ping_senders(
    cluster: Configuration, own: Host, listen_s_max: float, *, stops_early: bool = True
) -> AbstractSet[str] | None:
    """Return the addresses from which corosync pings arrive at this host.

    With ``stops_early``, three packets of one sender end the wait. That is too soon on a member,
    which gets the token all the time.

    Returns None if the pings cannot be observed, for example with a transport other than knet/UDP.
    """
    transports = (
        link["knet_transport"] for link in cluster.links.values() if "knet_transport" in link
    )
    if cluster.transport != "knet" or any(each.value != "udp" for each in transports):
        return None
    senders = set[str]()
    could_listen = False
    for link, name in own.by_link.items():
        for address in set(resolve(name)) & set(interface_addresses()):
            try:
                senders |= _listen(str(address), cluster.port(link), listen_s_max, stops_early)
            except OSError:
                continue
            could_listen = True
    return senders if could_listen else None


def _listen(address: str, port: int, listen_s_max: float, stops_early: bool) -> set[str]:
    """Return the source addresses of UDP packets that arrive at a local address and port.

    A raw socket is used, which does not take the packets away from a running corosync.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    counts = Counter[str]()
    deadline_s = time.monotonic() + listen_s_max
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_UDP) as listener:
        listener.bind((address, 0))
        while (left_s := deadline_s - time.monotonic()) > 0:
            if stops_early and max(counts.values(), default=0) >= 3:
                break
            listener.settimeout(left_s)
            try:
                packet, (sender, *_) = listener.recvfrom(128)
            except TimeoutError:
                break
            start = (packet[0] & 15) * 4 if family == socket.AF_INET else 0  # after the IP header
            if packet[start : start + 4] == struct.pack("!HH", port, port):
                counts[sender.partition("%")[0]] += 1
    return {*counts}
