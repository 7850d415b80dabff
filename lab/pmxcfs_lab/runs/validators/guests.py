"""A guest's number belongs to one configuration at every moment.

The results of all calls must fit some order of these calls. In that order no number is created
twice, and a configuration is only moved or removed from its present place. A call with an unknown
outcome, or whose change may be lost, can have happened at any time from its begin until shortly
after its answer, or never. A client that moves a file to where others have just moved it may get a
success, since the kernel finds the same file under both names.
"""

import re
from collections.abc import Collection, Sequence
from math import inf
from pathlib import PurePath

from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Call, Facts, Finding, grouped

STATES_MAX = 4000
"""Numbers with more possible orders than this are not checked, and count as excused."""

STILL_UNDER_WAY_S = 10.0
"""How long after an answer with an unknown outcome a change may still happen."""

CONFIGURATION = re.compile(r"nodes/[^/]+/(?:qemu-server|lxc)/\d+\.conf")

State = tuple[str | None, frozenset[int]]
"""Where the configuration is, and which calls under way have happened already."""


class TooManyError(Exception):
    """There are too many possible orders to check."""


def guests(facts: Facts, finding: Finding) -> None:
    """A VM id is unique at any time."""
    for name, node in facts.final.nodes.items():
        configurations = filter(CONFIGURATION.fullmatch, node.tree)
        for vmid, paths in grouped(configurations, _vmid).items():
            if len(paths) > 1:
                words = f"{vmid} has {len(paths)} configurations: {', '.join(sorted(paths))}"
                finding.violated(facts.final.t, words, name)
    durability = LossRules(facts)
    changes = [
        call
        for call in facts.named("create", "migrate", "destroy")
        if call.outcome != "fail" and CONFIGURATION.fullmatch(call.path)
    ]
    for vmid, calls in grouped(changes, lambda call: _vmid(call.path)).items():
        finding.examined += len(calls)
        sure = {call.id for call in calls if call.is_ok and _is_sure(call, durability)}
        try:
            misfit = _first_misfit(calls, sure)
        except TooManyError:
            finding.excused += len(calls)
            continue
        if misfit is not None:
            what = f"{misfit.name} of {misfit.path} by {misfit.client}"
            finding.violated_by(misfit, f"{vmid}: {what} was acknowledged, and fits no order")


def _is_sure(call: Call, durability: LossRules) -> bool:
    """Whether an acknowledged change has happened for all; a removal is not a claim."""
    return durability.is_promised(call) if call.name == "destroy" else durability.is_exclusive(call)


def _vmid(path: str) -> str:
    return PurePath(path).stem


def _first_misfit(calls: Sequence[Call], sure: Collection[int]) -> Call | None:
    """Return the first call that fits no order; None if all do."""
    moments = [(call.began_s, 0, call.id, call) for call in calls]
    for call in calls:
        late_s = 0.0 if call.id in sure else STILL_UNDER_WAY_S
        moments.append((call.ended_s + late_s, 1, call.id, call))
    states: set[State] = {(None, frozenset())}
    under_way: list[Call] = []
    for at_s, is_end, number, call in sorted(moments, key=lambda moment: moment[:3]):
        if not is_end:
            under_way.append(call)
        elif at_s < inf:
            reached = _reachable(states, under_way)
            under_way.remove(call)
            states = {
                (place, done - {number})
                for place, done in reached
                if number in done or number not in sure
            }
            if not states:
                return call
    return None


def _reachable(states: set[State], under_way: Sequence[Call]) -> set[State]:
    """Return the states after any of the calls under way, in any order."""
    found, fresh = set(states), list(states)
    while fresh:
        place, done = fresh.pop()
        for call in under_way:
            before = None if call.name == "create" else call.path
            after = {"create": call.path, "migrate": call.value}.get(call.name)
            is_there = call.name == "migrate" and place == after
            state = (after, done | {call.id})
            if call.id not in done and (place == before or is_there) and state not in found:
                found.add(state)
                fresh.append(state)
        if len(found) > STATES_MAX:
            raise TooManyError
    return found
