"""The links and file names in the documents refer to things that exist."""

import re
import shutil
from pathlib import Path

import pytest
from pmxcfs_lab.runs.scenario import BY_NAME

from tests.support.doc_links import dead_links
from tests.support.recipes import recipe_named

REPOSITORY = Path(__file__).parents[2]
DOCUMENTS = [
    *sorted(REPOSITORY.glob("*.md")),
    *sorted(REPOSITORY.glob("docs/**/*.md")),
    *sorted(REPOSITORY.glob("lab/*.md")),
]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_documents_have_no_dead_links(document):
    assert list(dead_links(document)) == []


@pytest.mark.parametrize(
    ("document", "folder"),
    [("docs/design.md", "pmxcfs"), ("lab/INTERNALS.md", "lab/pmxcfs_lab")],
)
def test_files_listed_in_where_to_change_what_exist(document, folder):
    text = (REPOSITORY / document).read_text().partition("## Where to change what")[2]
    named = set(re.findall(r"`([\w/]+(?:\.py|/))`", text.partition("\n## ")[0]))
    named.discard(f"{Path(folder).name}/")
    assert len(named) > 10
    assert {name for name in named if not (REPOSITORY / folder / name).exists()} == set()


def test_packaged_documents_link_only_to_packaged_files(tmp_path):
    for name in (REPOSITORY / "packaging/debian/docs").read_text().split():
        copy = shutil.copytree if (REPOSITORY / name).is_dir() else shutil.copy
        copy(REPOSITORY / name, tmp_path / name)
    dead = {str(path): [*dead_links(path)] for path in tmp_path.rglob("*.md")}
    assert {path: links for path, links in dead.items() if links} == {}


def test_a_dead_link_is_found(tmp_path):
    (tmp_path / "a.md").write_text(
        "# One\n[x](#one) [y](#two)\n\n    [in code](c.md)\n\n[z](b.md) [w](a.md#one)\n"
    )
    assert list(dead_links(tmp_path / "a.md")) == ["#two", "b.md"]


def test_the_tests_and_scenarios_that_the_guarantees_name_exist():
    text = (REPOSITORY / "CONTRIBUTING.md").read_text()
    sources = "".join(path.read_text() for path in REPOSITORY.glob("tests/**/test_*.py"))
    tests = set(re.findall(r"`(test_\w+)`", text))
    files = set(re.findall(r"`(tests/[\w/.]+)`", text))
    scenarios = set(re.findall(r"`((?:all|mute|stale)-[a-z-]+)`", text))
    assert min(map(len, (tests, files, scenarios))) > 5
    assert {name for name in tests if f"def {name}(" not in sources} == set()
    assert {name for name in files if not (REPOSITORY / name).exists()} == set()
    assert scenarios <= BY_NAME.keys()


def test_removing_a_host_deletes_only_its_own_directory():
    steps = recipe_named("cluster.md", "Remove a host").steps
    [leaving] = (step.node for step in steps if "cluster leave" in step.command)
    deleted = re.findall(r"\brm -r (\S+)", " ".join(step.command for step in steps))
    assert deleted == [f"/etc/pve/nodes/{leaving}"]
