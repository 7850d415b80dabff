"""Reads the running corosync's statistics about its links and its ring. This sends no packet.

Source: cmap_keys(7), "STATS KEYS", and corosync's exec/stats.c and exec/totemsrp.c.
"""

import re
from collections import defaultdict
from dataclasses import dataclass

from pmxcfs.core.corosync.running import settings


@dataclass(frozen=True, slots=True)
class Link:
    """One link from this node to a peer. The counts begin at the start of the local corosync.

    Attributes:
        mtu_bytes: the largest payload that path MTU discovery has found to pass.
        losses: how often the link went down, which includes restarts of the peer.
        received_pings: the peer's heartbeats, which are also counted while the link is down.
        received_pongs: the peer's answers to this node's heartbeats.
    """

    node_id: int
    number: int
    is_up: bool = False
    latency_s: float = 0.0
    mtu_bytes: int = 0
    losses: int = 0
    received_pings: int = 0
    received_pongs: int = 0


@dataclass(frozen=True, slots=True)
class Statistics:
    """The links, which only the knet transport has, and the counters of the ring."""

    links: tuple[Link, ...]
    memberships: int
    token_losses: int
    retransmissions: int
    token_age_s: float


def read_statistics(own_id: int | None) -> Statistics | None:
    """Query corosync, which may block for seconds; None if it does not answer."""
    values = settings("-m", "stats", "stats.knet.node", "stats.srp.")
    groups: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    for key, text in values.items():
        group, _, name = key.rpartition(".")
        if text.isdecimal():
            groups[group][name] = int(text)
    if (ring := groups.get("stats.srp")) is None:
        return None
    links = [
        Link(
            node_id=int(ids[1]),
            number=int(ids[2]),
            is_up=bool(link["connected"]),
            latency_s=link["latency_ave"] / 1e6,
            mtu_bytes=link["mtu"],
            losses=max(0, link["down_count"] - 1),  # a new link begins with a count of 1
            received_pings=link["rx_ping_packets"],
            received_pongs=link["rx_pong_packets"],
        )
        for group, link in groups.items()
        if (ids := re.fullmatch(r"stats\.knet\.node(\d+)\.link(\d+)", group))
        if link["enabled"] and own_id not in (None, int(ids[1]))
    ]
    return Statistics(
        links=tuple(sorted(links, key=lambda link: (link.node_id, link.number))),
        memberships=ring["operational_entered"],
        token_losses=ring["operational_token_lost"],
        retransmissions=ring["mcast_retx"],
        # Before 3.1.9, corosync subtracts a time of 32 bits, which wraps after 49.7 days of uptime.
        token_age_s=ring["time_since_token_last_received"] % 2**32 / 1000,
    )
