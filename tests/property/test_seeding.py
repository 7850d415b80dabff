"""Property-based tests draw the same examples on each run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.tier("ci")

DRAW = """
from hypothesis import given, strategies as st
from tests.support.seeding import configure_hypothesis

configure_hypothesis()

@given(st.integers(), st.binary(), st.text())
def draw(number, data, text):
    print(ascii((number, data, text)))

draw()
"""


def examples(script):
    environment = {"PYTHONPATH": str(Path(__file__).parents[2]), "PATH": os.defpath}
    return subprocess.check_output([sys.executable, script], env=environment, cwd=script.parent)


def test_examples_do_not_depend_on_the_run_or_on_imported_modules(tmp_path):
    script = tmp_path / "draw.py"
    script.write_text(DRAW)
    first = examples(script)
    script.write_text(f"import pmxcfs.core.three_way.plan\n{DRAW}")
    assert examples(script) == first
    assert len(set(first.splitlines())) > 50
