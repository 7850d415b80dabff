"""The benchmark gate finds the last release, and fails at a loss of a quarter."""

import subprocess
from math import inf, nan

import pytest

from bench.check import BASELINE, CHECKOUT, last_release, losses
from bench.figures import with_table
from bench.turns import MEAN, as_markdown


@pytest.mark.parametrize(("now", "count"), [(1, 0), (4.9, 0), (5, 1), (inf, 1), (nan, 1)])
def test_a_cost_may_grow_by_less_than_a_quarter(now, count):
    assert len(losses({"lock, ms": {BASELINE: 4, CHECKOUT: now}})) == count


def test_a_release_is_compared_with_the_one_before_it(tmp_path):
    def git(*words):
        settings = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
        return subprocess.check_output(["git", *settings, *words], cwd=tmp_path, text=True)

    git("init", "-q")
    for subject in ("Release 0.1.0", "Release 0.2.0", "Release a lock", "Release 0.3.0"):
        git("commit", "--allow-empty", "-m", subject)
    assert git("log", "-1", "--format=%s", last_release(tmp_path)) == "Release 0.2.0\n"


def test_new_figures_replace_only_their_own_table():
    other, old = "| | C |\n|---|---|\n| b | 1 |\n", "| | C |\n|---|---|\n| a | 1 |\n| c | 2 |\n"
    new = "| | C | ours | ratio |\n|---|---|---|---|\n| a | 2 | 3 | 1.50 |\n"
    page = with_table(f"{other}\n{old}\nText", {"a": {"C": 2, "ours": 3}})
    assert page == f"{other}\n{new}\nText"


def test_a_mean_stands_behind_its_median():
    table = {"a": {"C": 2, "ours": 3}, f"a{MEAN}": {"C": 4, "ours": 2}, "b": {"C": 1, "ours": 1}}
    assert as_markdown(table).splitlines()[2:] == [
        "| a | 2 (4) | 3 (2) | 1.50 (0.50) |",
        "| b | 1 | 1 | 1.00 |",
    ]
