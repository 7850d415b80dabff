"""A virtual machine is reset while its daemon writes to ZFS. This test runs on the host."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

KERNELS = Path(__file__).parents[2] / "ci/kernels.sh"


@pytest.mark.needs("root")
def test_synced_changes_survive_a_reset(tmp_path):
    disk = tmp_path / "disk"
    with disk.open("wb") as file:
        file.truncate(256 * 2**20)

    def boot(half):
        return subprocess.run(
            [KERNELS, "zfs", sys.executable, "-m", "tests.zfs.reset", half],
            env=os.environ | {"KERNEL_DISK": str(disk)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    written = boot("write")
    assert "the command did not finish" in written.stdout, written.stdout
    checked = boot("check")
    assert checked.returncode == 0, checked.stdout
    assert "files have survived" in checked.stdout
