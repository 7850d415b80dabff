"""Every Python package is pinned with hashes, and fits what pyproject.toml asks for."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
LOCKED = ROOT / "dependencies/locked"
FILES = (
    "build",
    "coverage",
    "daemon",
    "development",
    "lab",
    "lowest",
    "mutants",
    "site",
    "tools",
    "uv",
)

_PINNED = re.compile(r"^([A-Za-z0-9._-]+)==(\S+)", re.MULTILINE)


def blocks(name):
    """Return the entries of a file, each with its hashes."""
    text = (LOCKED / f"{name}.txt").read_text()
    return [block for block in re.split(r"^(?=[^\s#])", text, flags=re.MULTILINE)[1:] if block]


def pinned(name):
    """Return the packages of a file with their versions."""
    found = [_PINNED.match(block) for block in blocks(name)]
    return {canonicalize_name(each[1]): each[2] for each in found if each is not None}


def wanted(*, with_dev):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    groups = [
        project["dependencies"],
        *(texts for name, texts in extras.items() if with_dev and name != "mutants"),
    ]
    requirements = [Requirement(text) for group in groups for text in group]
    return [each for each in requirements if each.name != project["name"]]


@pytest.mark.parametrize("name", FILES)
def test_every_package_is_pinned_to_one_version_with_hashes(name):
    entries = blocks(name)
    assert entries
    for entry in entries:
        assert _PINNED.match(entry), entry
        assert re.search(r"--hash=sha256:[0-9a-f]{64}", entry), entry


@pytest.mark.parametrize(("name", "with_dev"), [("daemon", False), ("development", True)])
def test_pinned_versions_satisfy_the_project_requirements(name, with_dev):
    versions = pinned(name)
    for requirement in wanted(with_dev=with_dev):
        version = versions.get(canonicalize_name(requirement.name))
        assert version is not None, f"{requirement} is not pinned: make lock"
        assert version in requirement.specifier, f"{version} is not {requirement}: make lock"


def test_each_declared_minimum_is_the_version_that_test_versions_runs():
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    versions = pinned("lowest")
    for requirement in [*wanted(with_dev=True), *map(Requirement, build)]:
        for minimum in (each.version for each in requirement.specifier if each.operator == ">="):
            tested = versions.get(canonicalize_name(requirement.name), "0")
            assert Version(tested) == Version(minimum), f"{requirement} runs as {tested}: make lock"


@pytest.mark.parametrize("name", ["daemon", "build", "tools"])
def test_node_packages_have_the_versions_used_in_tests(name):
    tested = pinned("development")
    for package, version in pinned(name).items():
        assert tested.get(package, version) == version, package


def test_the_tools_need_a_subset_of_the_daemons_packages_in_the_same_versions():
    tools = tomllib.loads((ROOT / "packaging/tools/pyproject.toml").read_text())["project"]
    required = {*map(Requirement, tools["dependencies"])}
    assert required <= {*wanted(with_dev=False)}
    assert {each.name for each in required} <= pinned("tools").keys()
    assert pinned("tools").items() <= pinned("daemon").items()


def test_every_package_of_the_daemon_has_a_licence_in_the_list():
    table, _, _ = (ROOT / "docs/licences.md").read_text().partition("| Debian library")
    assert set(pinned("daemon")) == set(re.findall(r"^\| ([a-z0-9-]+) \|", table, re.MULTILINE))
