"""Deliberate differences from POSIX: one test for each row of the table.

The same rows are documented in docs/formats.md, "Where this is not POSIX", which says
which of them also apply to the C daemon.
"""

# ruff: noqa: PTH101
# The tables test system calls, so pathlib is not used.

import ctypes
import errno
import os
import stat
from pathlib import Path

import pytest

from tests.fuse.calls import refusal
from tests.fuse.system_calls.conformance import furnish

pytestmark = pytest.mark.tier("quick")

MEBIBYTE = 1024 * 1024

WWW_DATA = 33
UTIME_NOW, UTIME_OMIT = (1 << 30) - 1, (1 << 30) - 2
AT_FDCWD = -100

_libc = ctypes.CDLL(None, use_errno=True)


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


def _modes_do_not_follow_from_the_call():
    os.close(os.open("made", os.O_WRONLY | os.O_CREAT, 0o777))
    Path("made-too").mkdir(0o700)
    assert stat.S_IMODE(Path("made").stat().st_mode) == 0o640
    assert stat.S_IMODE(Path("made-too").stat().st_mode) == 0o755


def _private_file():
    key = Path("../priv/difference")
    key.parent.mkdir(exist_ok=True)
    key.touch()
    return key


def _chmod_changes_nothing():
    for path, accepted, refused in (
        ("file", (0o640, 0o644, 0o755), (0o600, 0o400, 0o4640)),
        ("full", (0o755, 0o777, 0o640), (0o700, 0o1777)),
        (_private_file(), (0o600, 0o640), (0o400,)),
    ):
        before = Path(path).stat()
        for mode in accepted:
            os.chmod(path, mode)
        for mode in refused:
            assert refusal(os.chmod, path, mode) == errno.EPERM
        assert Path(path).stat() == before
    draft = os.open("draft", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    list(Path().iterdir())  # as by any other program: a listing is no lookup by name
    os.fchmod(draft, 0o600)  # install(1) repeats this mode, and sets the final one later
    assert refusal(os.fchmod, draft, 0o400) == errno.EPERM
    os.close(draft)


def _chown_changes_nothing():
    for uid, gid in ((0, WWW_DATA), (-1, WWW_DATA), (0, -1)):
        os.chown("file", uid, gid)
        os.chown("../.version", uid, gid)
    for uid, gid in ((0, 0), (1, -1), (-1, 0)):
        assert refusal(os.chown, "file", uid, gid) == errno.EPERM
    os.chown(_private_file(), 0, 0)  # the group has no permissions anyway
    assert refusal(os.chown, _private_file(), 1, -1) == errno.EPERM


def _there_are_only_files_and_directories():
    assert refusal(os.symlink, "file", "link") == errno.ENOSYS
    assert refusal(os.link, "file", "link") == errno.EPERM
    for kind in (stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK):
        assert refusal(os.mknod, "node", kind | 0o600, os.makedev(1, 3)) == errno.ENOSYS


def _a_directory_with_entries_cannot_be_moved():
    assert refusal(os.rename, "full", "moved") == errno.ENOTEMPTY


def _a_vm_id_is_there_once():
    for node in ("first", "second"):
        Path(f"../nodes/{node}/lxc").mkdir(parents=True)
    Path("../nodes/first/lxc/7123.conf").touch()
    assert refusal(Path("../nodes/second/lxc/7123.conf").touch) == errno.EEXIST
    assert not Path("../nodes/second/lxc/7123.conf").exists()


def _a_lock_stays_where_it_is():
    lock = Path("../priv/lock/difference")
    lock.mkdir(parents=True)
    assert refusal(lock.rename, "elsewhere") == errno.EACCES
    assert refusal(os.utime, lock, (1, 1)) == errno.EACCES
    lock.rmdir()


def _a_file_ends_at_one_mebibyte():
    os.truncate("file", 1024 * 1024)
    assert refusal(os.truncate, "file", 1024 * 1024 + 1) == errno.EFBIG


def _names_may_be_longer_than_statvfs_says():
    assert os.statvfs(".").f_namemax == 256
    Path("n" * 1024).touch()
    assert Path("n" * 1024).exists()
    assert refusal(os.mkdir, "n" * 1025) == errno.ENAMETOOLONG


def _all_times_are_one_in_whole_seconds():
    os.utime("file", ns=(5_000_000_000, 1_900_000_000_999_999_999))
    found = Path("file").stat()
    assert found.st_atime_ns == found.st_mtime_ns == found.st_ctime_ns == 1_900_000_000_000_000_000


def _times_have_32_bits():
    os.utime("file", (0, 2**32 + 5))
    assert Path("file").stat().st_mtime == 5


def _the_access_time_alone_is_not_set():
    os.utime("file", (1, 1))
    times = (_Timespec * 2)(_Timespec(0, UTIME_NOW), _Timespec(0, UTIME_OMIT))
    assert _libc.utimensat(AT_FDCWD, b"file", times, 0) == 0
    assert Path("file").stat().st_atime == 1


def _reading_sets_no_time():
    os.utime("file", (1, 1))
    Path("file").read_bytes()
    assert Path("file").stat().st_atime == 1


def _a_directory_keeps_its_time_when_names_come_and_go():
    os.utime("empty", (1, 1))
    Path("empty/new").touch()
    Path("empty/new").unlink()
    assert Path("empty").stat().st_mtime_ns // 10**9 == 1


def _a_moved_file_has_the_time_of_its_move():
    os.utime("file", (1, 1))
    Path("file").rename("moved")
    assert Path("moved").stat().st_mtime > 1


def _directories_count_no_links():
    Path("full/directory").mkdir()
    assert Path("full").stat().st_nlink == 2
    assert Path("full").stat().st_size == 0


def _no_directory_takes_a_guests_place():
    Path("../nodes/place/lxc").mkdir(parents=True)
    guest = Path("../nodes/place/lxc/7124.conf")
    assert refusal(guest.mkdir) == errno.EINVAL
    assert refusal(Path("empty").rename, guest) == errno.EINVAL
    assert Path("empty").exists()
    assert not guest.exists()


def _no_file_takes_the_place_of_a_directory_of_guests():
    Path("../nodes/new").mkdir(parents=True)
    Path("file").write_bytes(b"text")
    place = Path("../nodes/new/lxc")
    assert refusal(Path("file").rename, place) == errno.ENOENT
    assert refusal(place.write_bytes, b"text") == errno.ENOENT
    assert Path("file").exists()
    place.mkdir()


def _a_write_across_the_limit_is_refused():
    descriptor = os.open("file", os.O_RDWR)
    assert refusal(os.pwrite, descriptor, b"xx", MEBIBYTE - 1) == errno.EFBIG
    assert os.pwrite(descriptor, b"x", MEBIBYTE - 1) == 1
    assert refusal(os.pwrite, descriptor, b"x", MEBIBYTE) == errno.EFBIG
    assert os.fstat(descriptor).st_size == MEBIBYTE
    os.close(descriptor)


DIFFERENCES = {
    "modes do not follow from the call": _modes_do_not_follow_from_the_call,
    "chmod changes nothing": _chmod_changes_nothing,
    "chown changes nothing": _chown_changes_nothing,
    "there are only files and directories": _there_are_only_files_and_directories,
    "a directory with entries cannot be moved": _a_directory_with_entries_cannot_be_moved,
    "a VM id is there once": _a_vm_id_is_there_once,
    "a lock stays where it is": _a_lock_stays_where_it_is,
    "a file ends at 1 MiB": _a_file_ends_at_one_mebibyte,
    "names may be longer than statvfs says": _names_may_be_longer_than_statvfs_says,
    "all times are one, in whole seconds": _all_times_are_one_in_whole_seconds,
    "times have 32 bits": _times_have_32_bits,
    "the access time alone is not set": _the_access_time_alone_is_not_set,
    "reading sets no time": _reading_sets_no_time,
    "a directory keeps its time": _a_directory_keeps_its_time_when_names_come_and_go,
    "a moved file has the time of its move": _a_moved_file_has_the_time_of_its_move,
    "directories count no links": _directories_count_no_links,
    "no directory takes a guest's place": _no_directory_takes_a_guests_place,
    "no file takes the place of a directory of guests": (
        _no_file_takes_the_place_of_a_directory_of_guests
    ),
    "a write across the limit is refused": _a_write_across_the_limit_is_refused,
}
MARKS = {_there_are_only_files_and_directories: pytest.mark.needs("host-root")}  # for devices


@pytest.mark.parametrize(
    "difference",
    [pytest.param(each, id=name, marks=MARKS.get(each, ())) for name, each in DIFFERENCES.items()],
)
def test_a_difference_from_posix_is_as_documented(
    place,
    mount,
    monkeypatch,
    difference,
):
    furnish(place, mount)
    monkeypatch.chdir(place)
    difference()
