"""``--pairwise`` on the real suites: no case, pair of settings or critical fix is left out."""

import re
import subprocess
import sys
from itertools import combinations_with_replacement
from pathlib import Path

import pytest

from tests.support.machines import RELEASED

pytestmark = pytest.mark.tier("ci")

TESTS = Path(__file__).parents[1]
SETTING = re.compile(rf"\b(?:bookworm|trixie|standin|pve8|pve9|{'|'.join(RELEASED)})\b")
SAMPLED = "test_a_stall_that_begins_with_the_stop_loses_nothing"
AS_RELEASE = "import sys, pytest, pmxcfs; pmxcfs.RELEASE = sys.argv.pop(); sys.exit(pytest.main())"


def collected(*arguments, release="0.6.0"):
    command = [sys.executable, "-c", AS_RELEASE, "--collect-only", "-q", *arguments, release]
    output = subprocess.check_output(command, cwd=TESTS.parent, text=True)
    return {line for line in output.splitlines() if "::" in line}


def pairs_in(names):
    settings = (sorted(SETTING.findall(name)) for name in names)
    return {pair for each in settings for pair in combinations_with_replacement(each, 2)}


def test_each_case_and_each_pair_of_settings_runs_in_half_the_tests():
    arguments = ("tests/package", "-k", f"not {SAMPLED}")
    every, chosen = collected(*arguments), collected(*arguments, "--pairwise")
    assert {SETTING.sub("", name) for name in chosen} == {SETTING.sub("", name) for name in every}
    assert pairs_in(chosen) == pairs_in(every) > {("pve9", "trixie")}
    assert len(chosen) <= len(every) / 2

    critical = (TESTS / "critical_fixes.txt").read_text().split()
    assert set() < {name for name in every if name.partition("[")[0] in critical} <= chosen
    assert len([name for name in chosen if "rolling_upgrade" in name and "with-c" in name]) == 2


def test_successive_releases_sample_all_cases():
    test = f"tests/package/test_way_back.py::{SAMPLED}"
    arguments = (test, "-k", "bookworm and standin")
    samples = [collected(*arguments, "--pairwise", release=f"0.{n}.0") for n in (6, 7, 8)]
    assert [len(sample) for sample in samples] == [3, 3, 3]
    assert set().union(*samples) == collected(*arguments)
