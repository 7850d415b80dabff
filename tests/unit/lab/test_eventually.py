"""Polling an assertion with ``eventually``."""

import pytest
from pmxcfs_lab.eventually import eventually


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
