"""Polling an assertion with ``eventually``."""

import re
from functools import partial

import pytest
from pmxcfs_lab import Completed, LabError, eventually, wait_until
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


@pytest.mark.parametrize("result", [False, 0, None, "", b"", [], {}, set(), Completed(1, b"", b"")])
def test_a_false_condition_is_retried_and_fails_in_the_end(result):
    assert eventually(partial(next, iter([result, result, "at last"])), every_s=0) == "at last"
    with pytest.raises(AssertionError, match=re.escape(f"the check returned {result!r}")):
        eventually(lambda: result, within_s=0)


def test_a_function_whose_assertions_hold_needs_no_result():
    def check(number=1):
        assert number

    assert eventually(check, within_s=0) is None
    assert eventually(partial(check, 2), within_s=0) is None


def test_empty_output_of_a_function_is_no_success():
    def check():
        return b""

    with pytest.raises(AssertionError, match="returned b''"):
        eventually(check, within_s=0)


def test_a_file_without_a_question_is_refused():
    with pytest.raises(LabError, match="always true"):
        eventually(partial(File, "/nonexistent"))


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
