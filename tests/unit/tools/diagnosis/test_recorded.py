"""The rules, applied to facts that were recorded in real labs.

`RECORD=1 make e2e` records them anew. Each file has the codes that its emergency must lead to.
"""

import json
import typing
from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass, replace
from itertools import combinations
from pathlib import Path
from types import UnionType

import pytest

from pmxcfs.tools.diagnosis.explain import findings
from pmxcfs.tools.diagnosis.facts import Facts
from pmxcfs.tools.diagnosis.no_answer import Silence, silence_advice

FILES = sorted(Path(__file__).with_name("recorded").glob("*.json"))
RECORDINGS = {path.stem: json.loads(path.read_text()) for path in FILES}


def load(kind, value):
    """Turn JSON into the dataclasses and named tuples that it was made of."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if value is None or (isinstance(value, str | int | float)):
        return value
    if origin in (UnionType, typing.Union):
        return load(arguments[0], value)
    if origin in (Sequence, tuple):
        return tuple(load(arguments[0], each) for each in value)
    if origin is Mapping:
        return {key: load(arguments[1], each) for key, each in value.items()}
    if hasattr(kind, "_fields"):
        return kind(*map(load, typing.get_type_hints(kind).values(), value))
    if is_dataclass(kind):
        hints = typing.get_type_hints(kind)
        return kind(**{name: load(hints[name], each) for name, each in value.items()})
    return value


FACTS = {name: load(Facts, each["facts"]) for name, each in RECORDINGS.items() if "facts" in each}


def advice_for(facts):
    result = findings(facts)
    return [*result.causes, *result.concerns, *result.notices]


@pytest.mark.parametrize("name", RECORDINGS)
def test_an_emergency_gets_its_findings_and_a_healthy_node_none(name):
    recording = RECORDINGS[name]
    if name in FACTS:
        codes = [each.code for each in advice_for(FACTS[name])]
    else:
        codes = [silence_advice(load(Silence, recording["silence"])).code]
    assert bool(codes) != name.startswith("healthy")
    assert codes[:1] == recording["codes"][:1]
    assert {*codes} >= {*recording["codes"]}


def test_any_mixture_of_two_emergencies_has_at_most_one_next_step():
    """``Advice`` itself refuses a harmful line, so this also shows that no rule builds one."""
    for one, other in combinations(FACTS.values(), 2):
        mixture = replace(one, corosync=other.corosync, guests=other.guests)
        assert sum(each.has_step for each in advice_for(mixture)) <= 1


def test_other_nodes_are_reached_by_address():
    lines = {line for facts in FACTS.values() for each in advice_for(facts) for line in each.checks}
    assert {line.split()[1][:3] for line in lines if line.startswith("ssh ")} == {"10."}


def test_a_firewall_is_not_blamed_for_a_stopped_peer():
    facts = FACTS["peer-stopped-behind-a-set-node3"]
    assert "drop" in facts.network.firewalls["nft"]
    assert "firewall" not in [each.code for each in advice_for(facts)]
