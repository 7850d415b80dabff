"""What the package exports, and that it opens the labs of an earlier release, in `stored/`."""

import ast
import inspect
import re
import shutil
from pathlib import Path

import pmxcfs_lab
import pytest
from pmxcfs_lab import Active, LabError, from_words, open_lab
from pmxcfs_lab.host import record

REPOSITORY = Path(__file__).parents[3]
STORED = Path(__file__).with_name("stored")


def test_eventually_is_both_the_function_and_its_module():
    from pmxcfs_lab import eventually

    assert eventually(lambda: 7) == eventually.eventually(lambda: 7, within_s=1) == 7


def test_type_checkers_see_the_same_exports_as_programs():
    nodes = ast.walk(ast.parse(inspect.getsource(pmxcfs_lab)))
    typed = {node.asname for node in nodes if isinstance(node, ast.alias) and node.asname}
    assert typed == set(pmxcfs_lab.__all__)
    assert all(getattr(pmxcfs_lab, name) for name in typed)


def test_the_manual_and_the_examples_import_only_from_the_package_itself():
    for path in (*REPOSITORY.glob("docs/lab*.md"), *REPOSITORY.glob("examples/*/*.py")):
        for module, names in re.findall(r"from (pmxcfs_lab\S*) import (.*)", path.read_text()):
            assert module == "pmxcfs_lab"
            assert set(names.split(", ")) <= set(pmxcfs_lab.__all__)


@pytest.mark.parametrize("kind", ["LightNodes", "Machines", "Docker", "Vagrant"])
def test_a_stored_lab_opens_with_its_provider_and_faults(kind, layout, monkeypatch):
    monkeypatch.setattr(
        record.Layout.__init__, "__defaults__", (layout.run_root, layout.state_root)
    )
    shutil.copytree(STORED / "run", layout.run)
    layout.state.mkdir(parents=True)
    shutil.copy(STORED / f"{kind}.json", layout.record)
    lab = open_lab("lab", print)
    assert type(lab.provider).__name__ == kind
    assert (lab.name, lab.plan.options.token_ms) == ("lab", 3000)
    assert lab.groups() == (("node1",), ("node2",))
    assert Active(lab).faults() == [from_words("kill", ["node=1"])]
    with pytest.raises(LabError, match="has no node3"):
        lab.run("node3", "true")
