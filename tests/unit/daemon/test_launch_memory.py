"""How much memory the daemon keeps."""

import subprocess
import sys

PROGRAM = """
from pathlib import Path
from pmxcfs.daemon.process.memory import return_large_memory

def resident_kib():
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0])

return_large_memory()
before, kept = resident_kib(), []
for _ in range(3):
    large = b"x" * 2**24
    kept.append(b"x" * 2**14)  # behind the large object, if that is on the heap
    del large
print(resident_kib() - before)
"""


def test_memory_of_large_objects_returns_to_the_system():
    command = [sys.executable, "-c", PROGRAM]
    grown_kib = int(subprocess.run(command, check=True, capture_output=True).stdout)
    assert grown_kib < 4096
