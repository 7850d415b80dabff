"""File operations on a real mount that the random ones of ``test_soak.py`` do not cover."""

import errno
import fcntl
import mmap
import os
import stat

import pytest

from tests.fuse.calls import put, refusal

pytestmark = pytest.mark.tier("quick")


def test_one_write_is_one_change_however_large(daemon, place):
    file = os.open(place / "f", os.O_WRONLY | os.O_CREAT)
    before = daemon.status()["tree_version"]
    with mmap.mmap(-1, 2**20) as aligned:
        assert os.write(file, aligned) == 2**20
    os.close(file)
    assert daemon.status()["tree_version"] == before + 1


def test_one_write_of_1020_kib_is_one_change_wherever_its_buffer_begins(daemon, place):
    file = os.open(place / "f", os.O_WRONLY | os.O_CREAT)
    before = daemon.status()["tree_version"]
    with mmap.mmap(-1, 2**21) as pages, memoryview(pages) as view:
        assert os.write(file, view[4095 : 4095 + 1020 * 1024]) == 1020 * 1024
    os.close(file)
    assert daemon.status()["tree_version"] == before + 1


def test_new_file_has_current_mtime(place):
    (place / "reference").touch()
    os.utime(place / "reference")
    (place / "f").write_bytes(b"x")
    assert abs((place / "f").stat().st_mtime - (place / "reference").stat().st_mtime) <= 1


def test_a_removed_private_file_keeps_its_mode(mount):
    (mount / "priv").mkdir(exist_ok=True)
    file = mount / "priv" / "removed"
    file.write_bytes(b"secret")
    with file.open("rb") as opened:
        file.unlink()
        found = os.fstat(opened.fileno())
        assert (found.st_mode & 0o777, found.st_nlink) == (0o600, 0)
        os.fchmod(opened.fileno(), 0o600)


def test_an_open_for_writing_that_does_not_write_changes_nothing(daemon):
    file = daemon.mountpoint / "opened"
    file.write_bytes(b"text")
    version = daemon.status()["tree_version"]
    for flags in (os.O_WRONLY, os.O_RDWR, os.O_RDWR | os.O_APPEND, os.O_RDWR | os.O_CREAT):
        os.close(os.open(file, flags, 0o777))
    assert daemon.status()["tree_version"] == version
    assert stat.S_IMODE(file.stat().st_mode) == 0o640
    file.unlink()


def test_descriptor_of_newly_created_file_is_readable_and_writable(place):
    descriptor = os.open(place / "f", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o400)
    assert os.write(descriptor, b"text") == 4
    assert os.pread(descriptor, 10, 0) == b"text"
    os.close(descriptor)


def test_writing_and_truncating_set_the_time_and_reading_does_not(place):
    file = place / "f"
    changes = {
        7: lambda: put(file, b"x", 0),
        8: lambda: os.truncate(file, 1),
    }
    for second, change in changes.items():
        file.touch()
        os.utime(file, (second, second))
        file.read_bytes()
        assert file.stat().st_atime == file.stat().st_mtime == second
        change()
        assert file.stat().st_mtime > second


def test_advisory_locks_work_between_the_programs_of_this_node(place):
    (place / "f").touch()
    one, other = (os.open(place / "f", os.O_RDWR) for _ in range(2))
    fcntl.flock(one, fcntl.LOCK_EX)
    assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EWOULDBLOCK
    fcntl.flock(one, fcntl.LOCK_UN)
    fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    fcntl.lockf(one, fcntl.LOCK_EX | fcntl.LOCK_NB)
    process = os.fork()
    if process == 0:
        try:
            fcntl.lockf(os.open(place / "f", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os._exit(0 if error.errno in (errno.EAGAIN, errno.EACCES) else 2)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]) == 0
    os.close(one)
    os.close(other)
