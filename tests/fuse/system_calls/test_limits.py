"""The size limit of the file system matches what statfs reports."""

import errno
import os

from tests.fuse.calls import put, refusal

MIB = 1024 * 1024


def test_writes_fail_at_128_mib_and_succeed_again_below_it(new_daemon, binding):
    daemon = new_daemon()
    daemon.start("-l")
    for number in range(128):
        (daemon.mountpoint / f"f{number}").write_bytes(bytes(MIB))
    assert os.statvfs(daemon.mountpoint).f_bavail == 0
    one_more = daemon.mountpoint / "one_more"
    one_more.touch()
    assert refusal(put, one_more, b"x", 0) == errno.ENOSPC
    assert refusal(os.truncate, one_more, 1) == errno.ENOSPC
    assert put(daemon.mountpoint / "f0", b"over", 0) == 4
    (daemon.mountpoint / "f1").unlink()
    assert put(one_more, b"x", 0) == 1
    daemon.stop()
    levels = [line for line in daemon.complaints if "close to its size limit" in line]
    assert ["80" in levels[0], "100" in levels[1], len(levels)] == [True, True, 2]
