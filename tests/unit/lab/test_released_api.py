"""Programs and stored labs of release 0.2.0 keep working. That release wrote `released/`."""

import inspect
import json
import shutil
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.catalogue import from_words
from pmxcfs_lab.host import record
from pmxcfs_lab.lab import open_lab

RELEASED = Path(__file__).with_name("released")
API = json.loads((RELEASED / "api.json").read_text())


def test_every_module_can_be_imported_by_its_name_and_is_loaded_once():
    modules = [import_module(f"pmxcfs_lab.{name}") for name in API["modules"]]
    for module in modules:
        path = Path(module.__file__.removesuffix("/__init__.py")).with_suffix("")
        assert path.match(module.__name__.replace(".", "/"))


@pytest.mark.parametrize(("name", "released"), API["signatures"].items(), ids=API["signatures"])
def test_a_documented_callable_accepts_the_same_arguments(name, released):
    """In `released`, "=" marks an optional parameter, and ":" a keyword-only one."""
    now = inspect.signature(resolve_name(f"pmxcfs_lab.{name}")).parameters
    for position, word in enumerate(released.split()):
        parameter = now[word.strip(":=")]
        if ":" not in word:
            assert list(now).index(parameter.name) == position
            assert parameter.kind is not parameter.KEYWORD_ONLY
    required = {each.name for each in now.values() if each.default is each.empty}
    assert required <= {word.strip(":") for word in released.split()}


@pytest.mark.parametrize("kind", ["LightNodes", "Machines", "Docker", "Vagrant"])
def test_a_stored_lab_opens_with_its_provider_and_faults(kind, layout, monkeypatch):
    monkeypatch.setattr(
        record.Layout.__init__, "__defaults__", (layout.run_root, layout.state_root)
    )
    shutil.copytree(RELEASED / "run", layout.run)
    layout.state.mkdir(parents=True)
    shutil.copy(RELEASED / f"{kind}.json", layout.record)
    lab = open_lab("lab", print)
    assert type(lab.provider).__name__ == kind
    assert (lab.name, lab.plan.options.token_ms) == ("lab", 3000)
    assert lab.groups() == (("node1",), ("node2",))
    assert Active(lab).faults() == [from_words("kill", ["node=1"])]
    with pytest.raises(LabError, match="has no node3"):
        lab.run("node3", "true")
