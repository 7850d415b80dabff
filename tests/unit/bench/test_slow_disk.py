"""The simulated slow disk of benchmarks and tests really is slow."""

import os
import subprocess
import sys
import time

from bench.slow_disk import SlowDisk

SYNC = "import os; os.fsync(os.open('.', os.O_RDONLY))"


def seconds_of_a_sync(disk):
    began_s = time.monotonic()
    program = [sys.executable, "-I", "-c", SYNC]
    subprocess.run(program, env=os.environ | disk.environment, check=True)
    return time.monotonic() - began_s


def test_sync_takes_the_last_configured_delay(tmp_path):
    disk = SlowDisk(tmp_path, sync_ms=60_000)
    disk.take(300)
    assert 0.3 <= seconds_of_a_sync(disk) < 60
