"""A pytest plugin: ``--pairwise`` covers the pairs of settings instead of their product.

A *setting* is a parameter that says where a test runs, such as Debian's release. The test's other
parameters make its *cases*. Each case runs with at least one combination of settings, and each pair
of their values occurs in some test.

- ``@pytest.mark.sample(N)`` runs only N cases of a test. Each minor release takes the next ones.
- ``@pytest.mark.every_setting`` keeps the product, as does an entry in ``critical_fixes.txt``.
"""

from collections import Counter, defaultdict
from itertools import combinations_with_replacement

import pytest

from pmxcfs import RELEASE

SETTINGS = ("release", "c_version", "earlier", "mixture")


def _function_of(item):
    return item.nodeid.partition("[")[0]


def _parameters_of(item):
    return item.callspec.params if hasattr(item, "callspec") else {}


def _settings_of(item):
    parameters = _parameters_of(item)
    return tuple((name, parameters[name]) for name in SETTINGS if name in parameters)


def _case_of(item):
    others = [each for each in _parameters_of(item).items() if each[0] not in SETTINGS]
    return _function_of(item), repr(others)


def _pairs_of(item):
    """Each value is also paired with itself, so that a lone setting is covered too."""
    return set(combinations_with_replacement(_settings_of(item), 2))


def _sampled(items, turn):
    cases = defaultdict(dict)
    for item in items:
        known = cases[_function_of(item)]
        known.setdefault(_case_of(item), len(known))

    def is_drawn(item):
        if (mark := item.get_closest_marker("sample")) is None:
            return True
        known, (count,) = cases[_function_of(item)], mark.args
        return (known[_case_of(item)] - turn * count) % len(known) < count

    return list(filter(is_drawn, items))


def _batches_of(items):
    """Return the lists of tests that are chosen together: those that share a module's fixture."""
    batches = defaultdict(list)
    for item in items:
        scopes = {each[-1].scope for each in item._fixtureinfo.name2fixturedefs.values()}
        owner = item.path if "module" in scopes else _case_of(item)
        batches[owner, _settings_of(item)].append(item)
    return list(batches.values())


def choose(items, required, turn):
    """Return the set of tests to run, by a greedy cover: first of the cases, then of the pairs."""
    chosen, cases, pairs = set(), set(), Counter()

    def take(batch):
        chosen.update(batch)
        cases.update(map(_case_of, batch))
        pairs.update(pair for item in batch for pair in _pairs_of(item))

    def rarest_first(batch):
        return sorted(pairs[pair] for pair in _pairs_of(batch[0]))

    take(required)
    batches = _batches_of(_sampled(items, turn))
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


def pytest_configure(config):
    config.addinivalue_line("markers", "sample(count): --pairwise runs only this many cases")
    config.addinivalue_line("markers", "every_setting: --pairwise leaves none of its runs out")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not config.getoption("--pairwise"):
        return
    critical = (config.rootpath / "tests/critical_fixes.txt").read_text().split()
    required = [
        item
        for item in items
        if _function_of(item) in critical or item.get_closest_marker("every_setting")
    ]
    chosen = choose(items, required, turn=int(RELEASE.split(".")[1]))
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]
