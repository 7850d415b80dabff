"""docs/reference says what the code says."""

import os
import subprocess
import sys

import pytest
from reference import FOLDER, PAGES
from reference.findings import messages


def test_the_generated_pages_are_current(tmp_path):
    # The patience changes the defaults that the lab's help shows.
    settings = {"PMXCFS_LAB_PATIENCE": "1", "PYTHONPATH": str(FOLDER.parents[1] / "packaging")}
    command = [sys.executable, "-m", "reference", tmp_path]
    subprocess.run(command, env=os.environ | settings, check=True)
    stale = [name for name in PAGES if (FOLDER / name).read_text() != (tmp_path / name).read_text()]
    assert stale == [], "run `make reference`"


def test_a_finding_is_listed_with_the_message_of_each_branch():
    source = """
def rule(node, is_late):
    outlook = "wait"
    if is_late:
        outlook = "too late"
    code, sentence = "lock", f"{node.name} is silent: {outlook}"
    yield Advice(code, sentence)
"""
    assert [*messages(source)] == [("lock", "… is silent: wait"), ("lock", "… is silent: too late")]


def test_a_computed_code_is_refused():
    with pytest.raises(ValueError, match="must be a literal"):
        list(messages("def rule(kind): yield Advice(f'disk-{kind}', 'it fails')"))
