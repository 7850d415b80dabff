"""Starts coverage.py in each Python process of ``make coverage``. See ci/coverage.sh."""

import _thread
import atexit
import os
import signal
import sys
import time

SAVE_PERIOD_S = 1.0

_measurements = []


def start(repository, folder):
    """Measure this process, and write the data to a file of its own in ``folder``."""
    if _measurements or not os.access(folder, os.W_OK):
        return
    if "pmxcfs.daemon.ipc.proxy" in sys.orig_argv:  # it gives up its access to files
        return
    import coverage

    measurement = coverage.Coverage(
        config_file=f"{repository}/pyproject.toml",
        data_file=f"{folder}/combined",
        data_suffix=True,
        source_dirs=[f"{repository}/pmxcfs"],
    )
    _measurements.append(measurement)
    measurement.start()
    saving = _thread.allocate_lock()
    atexit.register(_finish, measurement, saving)
    if _is_daemon():
        _thread.start_new_thread(_save_regularly, (measurement, saving))
        os.register_at_fork(
            before=saving.acquire,
            after_in_parent=saving.release,
            after_in_child=lambda: _resume_in_child(measurement, saving),
        )


def _is_daemon():
    return any(word.rpartition("/")[2] == "pmxcfs" for word in sys.orig_argv[1:5])


def _resume_in_child(measurement, saving):
    saving.release()
    _thread.start_new_thread(_save_regularly, (measurement, saving))


def _save_regularly(measurement, saving):
    """Tests and labs kill their daemons, which then cannot save at their exit."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while True:
        time.sleep(SAVE_PERIOD_S)
        with saving:
            measurement.save()


def _finish(measurement, saving):
    saving.acquire()  # for good, so that the thread saves no more
    measurement.stop()
    measurement.save()
