"""A pytest plugin: ``--pairwise`` covers the pairs of settings instead of their product.

A *setting* is a parameter that says where a test runs, such as Debian's release. The test's other
parameters make its *cases*. Each case runs with at least one combination of settings, and each pair
of their values occurs in some test.

``release_samples.txt`` limits the number of cases of the slowest tests. Each minor release takes
the next ones. The number ``all`` keeps the product, as does an entry in ``critical_fixes.txt``.
"""

import re
from collections import Counter, defaultdict
from itertools import combinations_with_replacement
from pathlib import Path

import pytest

from pmxcfs import RELEASE

SETTINGS = ("release", "c_version", "earlier", "mixture")
TESTS = Path(__file__).parents[1]


def samples():
    """Return the number of cases for each regular expression, in the order of precedence."""
    critical = re.findall(r"^tests/\S+", (TESTS / "critical_fixes.txt").read_text(), re.M)
    rows = re.findall(r"^(\w+) +(.*)", (TESTS / "release_samples.txt").read_text(), re.M)
    return dict.fromkeys(critical, "all") | {expression: count for count, expression in rows}


def _parameters_of(item):
    return item.callspec.params if hasattr(item, "callspec") else {}


def _settings_of(item):
    parameters = _parameters_of(item)
    return tuple((name, parameters[name]) for name in SETTINGS if name in parameters)


def _case_of(item):
    others = [each for each in _parameters_of(item).items() if each[0] not in SETTINGS]
    return item.nodeid.partition("[")[0], repr(others)


def _pairs_of(item):
    """Each value is also paired with itself, so that a lone setting is covered too."""
    return set(combinations_with_replacement(_settings_of(item), 2))


def _sampled(items, count, turn):
    """Return the tests of ``count`` cases. Successive turns go round all cases."""
    cases = sorted(set(map(_case_of, items)))
    drawn = {cases[(turn * count + number) % len(cases)] for number in range(count)}
    return [item for item in items if _case_of(item) in drawn]


def _batches_of(items):
    """Return the lists of tests that are chosen together: those that share a module's fixture."""
    batches = defaultdict(list)
    for item in items:
        scopes = {each[-1].scope for each in item._fixtureinfo.name2fixturedefs.values()}
        owner = item.path if "module" in scopes else _case_of(item)
        batches[owner, _settings_of(item)].append(item)
    return list(batches.values())


def choose(items, required):
    """Return the set of tests to run, by a greedy cover: first of the cases, then of the pairs."""
    chosen, cases, pairs = set(), set(), Counter()

    def take(batch):
        chosen.update(batch)
        cases.update(map(_case_of, batch))
        pairs.update(pair for item in batch for pair in _pairs_of(item))

    def rarest_first(batch):
        return sorted(pairs[pair] for pair in _pairs_of(batch[0]))

    take(required)
    batches = _batches_of(items)
    with_case = defaultdict(list)
    for batch in batches:
        for item in batch:
            with_case[_case_of(item)].append(batch)
    for case, candidates in with_case.items():
        if case not in cases:
            take(min(candidates, key=rarest_first))
    for batch in sorted(batches, key=len):
        if not all(rarest_first(batch)):
            take(batch)
    return chosen


def pytest_addoption(parser):
    parser.addoption(
        "--pairwise", action="store_true", help="cover the pairs of settings, not their product"
    )


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not config.getoption("--pairwise"):
        return
    counts, groups = samples(), defaultdict(list)
    for item in items:
        groups[next((each for each in counts if re.search(each, item.nodeid)), None)].append(item)
    candidates, required = groups.pop(None, []), []
    for expression, group in groups.items():
        if counts[expression] == "all":
            required += group
        else:
            candidates += _sampled(group, int(counts[expression]), turn=int(RELEASE.split(".")[1]))
    chosen = choose(candidates, required)
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]
