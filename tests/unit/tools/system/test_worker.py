"""A call that blocks does not keep a command from ending."""

import os
from contextlib import closing

import pytest

from pmxcfs.tools.system.worker import Worker

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")


def test_results_and_errors_come_back(tmp_path):
    with closing(Worker("it", 60)) as worker:
        assert worker.call(bytes, 1 << 20) == bytes(1 << 20)
        with pytest.raises(FileNotFoundError):
            worker.call((tmp_path / "missing").read_bytes)
        with pytest.raises(OSError, match="has exited"):
            worker.call(os._exit, 1)


def test_a_blocked_call_is_given_up_and_so_are_all_later_ones(tmp_path):
    os.mkfifo(tmp_path / "silent")
    worker = Worker("it", 0.1)
    for function in ((tmp_path / "silent").read_bytes, os.getpid):
        with pytest.raises(TimeoutError, match="it has not answered"):
            worker.call(function)
