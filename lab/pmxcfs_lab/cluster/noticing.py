"""Waits until the nodes have noticed a partition, or the loss of a daemon."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from pmxcfs_lab.cluster.observing import quick_statuses, sparing_corosync
from pmxcfs_lab.cluster.status import EXITED, NodeStatus, why_not_settled
from pmxcfs_lab.errors import LabTimeoutError
from pmxcfs_lab.eventually import PATIENCE, SETTLED_WITHIN_S, wait_while
from pmxcfs_lab.network.links import cut_pairs, sides
from pmxcfs_lab.plan import Groups
from pmxcfs_lab.provider import Provider

REGROUPED_WITHIN_S = 10.0 * PATIENCE
"""The time that the remaining nodes get to synchronise. Another fault may prevent that."""

TOKENS = 5
"""How many token timeouts corosync may need to form a new ring."""

Frozen = Mapping[str, Collection[str]]
"""The daemons that are frozen on purpose, by node. Such a node notices nothing."""


def wait_until_noticed(provider: Provider, frozen: Frozen | None = None) -> None:
    """Wait until no pmxcfs counts on a node that it has lost, or on a quorum that is gone.

    Then give the nodes that are still connected some time to synchronise, so that they accept
    changes again.
    """
    plan = provider.plan
    if not plan.is_cluster:
        return
    frozen = frozen or {}
    rules = [rule for shape in provider.links().shapes().values() for rule in shape]
    groups = sides(plan.names, rules, plan.options.links)
    running = provider.running()
    asked = [
        name
        for name in plan.names
        if name in running and name not in frozen and not provider.layout.is_stalled(name)
    ]
    absent = {name for name in plan.names if name not in running}
    absent |= {name for name, daemons in frozen.items() if "corosync" in daemons}

    def reason(*, needs_sync: bool, with_corosync: bool = True) -> str | None:
        rows = quick_statuses(provider, asked, with_corosync=with_corosync)
        lost = absent | {row.name for row in rows if _has_left(row)}
        remaining = tuple(tuple(name for name in side if name not in lost) for side in groups)
        why = _why_unnoticed(rows, remaining, knows_ring=with_corosync)
        return _why_apart(rows, remaining) if needs_sync and why is None else why

    within_s = SETTLED_WITHIN_S + TOKENS * plan.options.token_ms / 1000
    noticed = sparing_corosync(partial(reason, needs_sync=False))
    wait_while(noticed, within_s, "The nodes did not notice the fault")
    is_partial = any(cut_pairs(side, rules, plan.options.links) for side in groups)
    if not is_partial and set(plan.names) == {*asked, *absent}:
        with suppress(LabTimeoutError):
            regrouped = sparing_corosync(partial(reason, needs_sync=True))
            wait_while(regrouped, REGROUPED_WITHIN_S, "The remaining nodes did not synchronise")


def _has_ended(state: str) -> bool:
    return state == "down" or state.startswith(EXITED)


def _has_left(row: NodeStatus) -> bool:
    return _has_ended(row.corosync) or _has_ended(row.pmxcfs)


def _why_unnoticed(
    rows: Sequence[NodeStatus], remaining: Groups, *, knows_ring: bool
) -> str | None:
    for row in rows:
        if row.pmxcfs != "up":
            continue
        if _has_ended(row.corosync):
            if row.quorate:
                return f"{row.name} is still quorate"
        elif row.corosync == "up":
            side = next(side for side in remaining if row.name in side)
            if lost := sorted(set(row.members) - set(side)):
                return f"{row.name} still counts {lost[0]} as a member"
            if knows_ring and row.quorate and row.ring is None:
                return f"{row.name} is still quorate"
    return None


def _why_apart(rows: Sequence[NodeStatus], remaining: Groups) -> str | None:
    """Return why the nodes of a side that has quorum are not in sync yet."""
    for side in remaining:
        own = [row for row in rows if row.name in side]
        is_starting = any(row.pmxcfs == "no mount" for row in own)
        has_quorum = any(row.quorate or row.ring for row in own)
        if (is_starting or has_quorum) and (why := why_not_settled(own, busy=True)):
            return why
    return None
