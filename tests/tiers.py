"""The one rule for when a test runs: each test has one of three tiers.

- ``quick``: in ``make test``, and so in CI.
- ``ci``: in CI, but not in ``make test``.
- ``release``: only in the long suites, such as ``make e2e`` and ``make deb-test``.

A test has the tier of its folder, unless ``@pytest.mark.tier(NAME)`` on its parameter, function or
module names another. ``pytest --tier=quick,ci`` selects tiers. Without that option all tests run.
"""

from pathlib import Path

import pytest

TIERS = ("quick", "ci", "release")

TIER_OF_FOLDER = {
    **dict.fromkeys(("unit", "property", "golden", "sim"), "quick"),
    **dict.fromkeys(("fuse", "cluster", "oracle", "e2e", "report", "site"), "ci"),
    **dict.fromkeys(("bare", "containers", "package", "pve", "vagrant", "zfs"), "release"),
}

QUICK_WITH_LOWLEVEL = {"test_bindings", "test_files", "test_page_cache", "test_races"}
"""In other modules, a quick test's second run, with the lowlevel binding, has the tier ``ci``."""

_DEPTH = len(Path(__file__).parent.parts)


def level_of(item):
    """Return the name of the test's folder in ``tests``."""
    return item.path.parts[_DEPTH]


def declared_tier(item):
    """Return the tier of the most specific marker, or else that of the folder."""
    of_parameters = item.callspec.marks if hasattr(item, "callspec") else ()
    named = (mark.args[0] for mark in (*of_parameters, *item.iter_markers()) if mark.name == "tier")
    return _checked(next(named, TIER_OF_FOLDER[level_of(item)]), item.nodeid)


def _tier_of(item):
    tier = declared_tier(item)
    is_lowlevel = hasattr(item, "callspec") and item.callspec.params.get("binding") == "lowlevel"
    has_both = item.path.stem in QUICK_WITH_LOWLEVEL or item.config.getoption("--both-bindings")
    return "ci" if tier == "quick" and is_lowlevel and not has_both else tier


def _checked(tier, origin):
    if tier not in TIERS:
        raise pytest.UsageError(f"{origin}: unknown tier {tier!r}, choose from {', '.join(TIERS)}")
    return tier


def add_options(parser):
    every = ",".join(TIERS)
    parser.addoption("--tier", default=every, help=f"the tiers to run (default: {every})")
    parser.addoption("--thorough", dest="tier", action="store_const", const=every, help="all tiers")
    parser.addoption(
        "--both-bindings", action="store_true", help="run all quick tests with both FUSE bindings"
    )


def pytest_configure(config):
    config.addinivalue_line("markers", f"tier(name): when the test runs ({', '.join(TIERS)})")


def pytest_collection_modifyitems(config, items):
    chosen = {_checked(tier, "--tier") for tier in config.getoption("--tier").split(",")}
    config.hook.pytest_deselected(items=[item for item in items if _tier_of(item) not in chosen])
    items[:] = [item for item in items if _tier_of(item) in chosen]
