"""The pytest plugin before any cluster starts: its imports, and errors for invalid settings."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.plan import Options, parse_binaries
from pmxcfs_lab.plugin.clusters import read_settings

WITHOUT_A_CLUSTER = """
import sys

def test_nothing_is_loaded():
    loaded = {name for name in sys.modules if name.startswith(("pmxcfs", "msgspec", "testinfra"))}
    assert loaded == {"pmxcfs_lab", "pmxcfs_lab.plugin"}
"""


def test_a_test_that_asks_for_no_cluster_loads_nothing_of_the_lab(tmp_path, monkeypatch):
    (tmp_path / "test_plain.py").write_text(WITHOUT_A_CLUSTER)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-p", "pmxcfs_lab.plugin"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout


@pytest.mark.parametrize("missing", ["", "msgspec", "testinfra"])
def test_the_entry_point_loads_the_plugin_only_with_the_extra(tmp_path, monkeypatch, missing):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    (entry_point,) = project["entry-points"]["pytest11"].values()
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    program = f"import sys, pytest; sys.modules[{missing!r}] = None; pytest.main()"
    command = [sys.executable, "-c", program, "-p", entry_point, "--help"]
    text = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert ("--pmxcfs-provider" in text) == (not missing)


def test_the_marker_takes_options_as_keywords_and_nodes_by_name_or_number():
    binaries = {2: Path(sys.executable), "node3": sys.executable}
    found = read_settings({"nodes": 5, "links": 2, "daemon": "--history 0", "binaries": binaries})
    assert found.nodes == 5
    assert found.options == Options(links=2, daemon=("--history", "0"))
    assert found.binaries.keys() == {"node2", "node3"}


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"node": 5}, '(?s)no setting "node".*Known: nodes, fresh'),
        ({"nodes": "five"}, "Invalid cluster setting.*nodes"),
        ({"qdevice": "yes"}, "Invalid cluster setting.*qdevice"),
        ({"daemon": object()}, "Invalid cluster setting"),
        ({"links": 3}, "links must be between 1 and 2"),
        ({"binaries": {"node2": "/nonexistent"}}, "no file /nonexistent"),
        ({"binaries": {"node2": __file__}}, "not executable"),
        ({"databases": {"x": __file__}}, "is not a node"),
    ],
)
def test_invalid_setting_is_reported(settings, words):
    with pytest.raises(LabError, match=words):
        read_settings(settings)


def test_binary_without_a_node_is_the_default_for_all_nodes(tmp_path):
    for name in ("all", "two"):
        (tmp_path / name).touch(0o755)
    found = parse_binaries(["2=two", "all"], 3, tmp_path)
    assert {node: Path(path).name for node, path in found.items()} == {
        "node1": "all",
        "node2": "two",
        "node3": "all",
    }
