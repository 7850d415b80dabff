"""Resuming a suite, with the real pytest and git in a small checkout."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
CONFTEST = """
from pathlib import Path
from passed_tests import PassedTests
def pytest_configure(config):
    config.pluginmanager.register(PassedTests(Path("build/passed"), config.rootpath))
"""
MODULE = """
import os, pytest
@pytest.fixture(autouse=True)
def note(request):
    print(request.node.name, file=open("build/ran", "a"), flush=True)
    yield
    exec(os.environ.get("after_" + request.node.name, ""))
def test_NAME():
    exec(os.environ.get("test_NAME", ""))
"""

pytestmark = pytest.mark.tier("ci")


@pytest.fixture
def checkout(tmp_path):
    (tmp_path / "build").mkdir()
    (tmp_path / "tests/e2e").mkdir(parents=True)
    shutil.copy(TESTS / "support/passed_tests.py", tmp_path)
    files = {"pytest.ini": "", ".gitignore": "build\n__pycache__", "tests/conftest.py": CONFTEST}
    commit(tmp_path, files | {f"tests/e2e/test_{n}.py": MODULE.replace("NAME", n) for n in "ab"})
    return tmp_path


def commit(checkout, additions):
    for name, text in additions.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        with (checkout / name).open("a") as file:
            file.write(text)
    line = "git init -q && git add -A && git -c user.name=a -c user.email=a@a commit -qm a"
    subprocess.run(line, shell=True, cwd=checkout, check=True)


def run(checkout, **actions):
    """Return pytest's exit status, and the tests that it has run."""
    (checkout / "build/ran").write_text("")
    environment = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | actions
    command = [sys.executable, "-m", "pytest", "tests/e2e"]
    status = subprocess.call(command, cwd=checkout, env=environment)
    return status, (checkout / "build/ran").read_text().split()


@pytest.mark.parametrize(
    "actions",
    [
        {"test_b": "assert False"},
        {"test_b": "pytest.skip()"},
        {"test_b": "raise KeyboardInterrupt"},
        {"after_test_b": "assert False"},
        {"test_b": "open('edited', 'w').close()"},
    ],
)
def test_only_a_test_that_has_passed_on_the_commit_is_not_repeated(checkout, actions):
    assert run(checkout, **actions)[1] == ["test_a", "test_b"]
    (checkout / "edited").unlink(missing_ok=True)
    assert run(checkout) == (0, ["test_b"])


def test_a_test_that_has_failed_is_named_by_all_later_runs(checkout, capfd):
    run(checkout, test_b="assert False")
    assert "Repeated" not in capfd.readouterr().out
    for _ in range(2):
        run(checkout)
        repeated = re.findall("Repeated: (.*)", capfd.readouterr().out)
        assert repeated == ["tests/e2e/test_b.py::test_b"]


def test_a_sequence_is_repeated_from_its_beginning(checkout):
    addition = MODULE.replace("NAME", "c") + "pytestmark = pytest.mark.in_sequence"
    commit(checkout, {"tests/e2e/test_b.py": addition})
    run(checkout, test_c="assert False")
    assert run(checkout) == (0, ["test_b", "test_c"])


def test_a_change_repeats_the_tests_that_it_can_affect(checkout):
    both = ["test_a", "test_b"]
    assert run(checkout) == (0, both)
    for changed, repeated in {
        "tests/pve/helper.py": [],
        "tests/e2e/test_b.py": ["test_b"],
        "tests/e2e/helper.py": both,
        "tests/support/helper.py": both,
        "tests/conftest.py": both,
        "tests/golden/vectors/sample": both,
        "pmxcfs/tests/module.py": both,
    }.items():
        commit(checkout, {changed: "# changed\n"})
        assert run(checkout) == (0, repeated), changed


def test_the_commands_of_a_page_count_and_its_prose_does_not(checkout):
    commit(checkout, {"docs/recovery.md": "# Recovery\n"})
    run(checkout)
    commit(checkout, {"docs/recovery.md": "Look first:\n"})
    assert run(checkout) == (0, [])
    commit(checkout, {"docs/recovery.md": "    node1# pmxcfs-ctl status\n"})
    assert run(checkout) == (0, ["test_a", "test_b"])
