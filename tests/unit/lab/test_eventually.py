"""Polling an assertion with ``eventually``."""

import re
from functools import partial

import pytest
from pmxcfs_lab import Completed, LabError, LabWarning, eventually, wait_until
from testinfra.modules.file import File


def test_the_last_failure_is_in_the_message():
    def check():
        raise AssertionError("node3 is away")

    with pytest.raises(AssertionError, match="not true within 0 s: node3 is away"):
        eventually(check, within_s=0)


def test_non_assertion_error_ends_the_wait_immediately():
    def check():
        raise OSError("disk on fire")

    with pytest.raises(OSError, match="disk on fire"):
        eventually(check, within_s=60)


@pytest.mark.parametrize("result", [False, 0, [], {}, set(), Completed(1, b"", b"")])
def test_a_false_condition_is_retried_and_fails_in_the_end(result):
    assert eventually(partial(next, iter([result, result, "at last"])), every_s=0) == "at last"
    with pytest.raises(AssertionError, match=re.escape(f"the check returned {result!r}")):
        eventually(lambda: result, within_s=0)


@pytest.mark.parametrize("result", [None, 0, "", [], False])
def test_a_check_with_assertions_may_return_anything_but_false(result):
    def check():
        assert result is not True
        return result

    if result is False:
        with pytest.raises(AssertionError, match="returned False"):
            eventually(check, within_s=0)
    else:
        assert eventually(check, within_s=0) == result


def test_a_condition_that_misses_its_return_true_is_false():
    def is_ready():
        if not is_ready:
            return True
        return None

    with pytest.raises(AssertionError, match="returned None"):
        eventually(is_ready, within_s=0)


def test_a_value_that_is_still_none_is_false():
    states = {"pid": None}
    with pytest.raises(AssertionError, match="returned None"):
        eventually(lambda: states["pid"], within_s=0)


@pytest.mark.filterwarnings("error")
def test_none_from_a_helper_only_warns_if_that_has_no_assertion():
    def pid_of(states):
        return states["pid"]

    def assert_stopped(states):
        assert states["pid"] is None

    eventually(lambda: assert_stopped({"pid": None}))
    with pytest.warns(LabWarning, match="as success"):
        eventually(lambda: pid_of({"pid": None}))


def test_a_file_without_a_question_warns():
    with pytest.warns(LabWarning, match="always true"):
        eventually(partial(File, "/nonexistent"))


@pytest.mark.parametrize(
    "check", [lambda: "", lambda: b"", lambda: re.search("a", "b"), lambda: {}.get("a")]
)
def test_a_result_that_may_mean_either_warns(check):
    with pytest.warns(LabWarning, match="as success"):
        eventually(check)


@pytest.mark.parametrize("check", [False, lambda: [].copy, lambda: (no for no in [False])])
def test_a_check_that_would_never_run_is_refused(check):
    with pytest.raises(LabError):
        eventually(check)


@pytest.mark.parametrize("result", [None, "", b"", 0, [], False, Completed(1, b"", b"")])
def test_wait_until_only_accepts_a_true_value(result):
    assert wait_until(partial(next, iter([result, "at last"])), every_s=0) == "at last"
    with pytest.raises(AssertionError, match="the last result was"):
        wait_until(lambda: result, within_s=0)


@pytest.mark.parametrize("check", [True, lambda: [].copy, partial(File, "/nonexistent")])
def test_wait_until_refuses_what_is_always_true(check):
    with pytest.raises(LabError):
        wait_until(check)
