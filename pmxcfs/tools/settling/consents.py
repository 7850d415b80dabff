"""Finds the smallest consent with which a command gives the operator a unit, by planning it."""

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final, TypeVar

COMMANDS_MAX: Final = 20
"""Each proof is a whole plan. The units beyond this many commands get theirs in the next run."""

Consent = TypeVar("Consent", bound=Hashable)
Unit = TypeVar("Unit")


def smallest_consents(
    ladders: Iterable[tuple[Unit, Iterable[Consent]]],
    given_with: Callable[[Consent, Sequence[Unit]], Collection[Unit]],
) -> dict[Consent, list[Unit]]:
    """Return the consents that work, each with the units that one command gets with it.

    Args:
        ladders: each unit with the consents that may work for it, the smallest first.
        given_with: plans the command for a consent and some units; returns those that it gives.
    """
    waiting: defaultdict[Consent, dict[Unit, Iterator[Consent]]] = defaultdict(dict)

    def climb(unit: Unit, ladder: Iterator[Consent]) -> None:
        if (consent := next(ladder, None)) is not None:
            waiting[consent][unit] = ladder

    for unit, consents in ladders:
        climb(unit, iter(consents))
    proven: dict[Consent, list[Unit]] = {}
    while waiting and len(proven) < COMMANDS_MAX:
        consent = next(iter(waiting))
        trying = waiting.pop(consent)
        earlier = proven.get(consent, [])
        # A unit may only have passed together with one that fails, so the rest is planned again.
        while trying:
            units = [*earlier, *trying]
            given = set(given_with(consent, units))
            if given.issuperset(units):
                proven[consent] = units
                break
            for unit in [each for each in trying if each not in given] or [*trying]:
                climb(unit, trying.pop(unit))
    return proven
