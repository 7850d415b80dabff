"""Unsupported system calls, and the errors that they return."""

import ctypes
import errno
import fcntl
import os

import pytest

from tests.fuse.calls import refusal

pytestmark = pytest.mark.tier("quick")

AT_FDCWD = -100
RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2

_libc = ctypes.CDLL(None, use_errno=True)


@pytest.fixture
def file(place):
    path = place / "f"
    path.write_bytes(b"text")
    return path


def test_there_are_no_extended_attributes(file):
    for _ in range(2):  # the second time, the kernel answers without asking the daemon
        assert refusal(os.setxattr, file, "user.a", b"1") == errno.ENOTSUP
        assert refusal(os.getxattr, file, "user.a") == errno.ENOTSUP
        assert os.listxattr(file) == []
        assert refusal(os.removexattr, file, "user.a") == errno.ENOTSUP


def test_there_is_no_ioctl_and_no_preallocation(file):
    descriptor = os.open(file, os.O_RDWR)
    assert refusal(fcntl.ioctl, descriptor, 0x5413) == errno.ENOTTY
    assert _libc.fallocate(descriptor, 0, ctypes.c_long(0), ctypes.c_long(10)) == -1
    assert ctypes.get_errno() == errno.ENOTSUP
    os.close(descriptor)


def test_posix_fallocate_falls_back_to_writing(file):
    file.write_bytes(b"text")
    descriptor = os.open(file, os.O_RDWR)
    os.posix_fallocate(descriptor, 0, 5000)
    os.close(descriptor)
    assert file.read_bytes() == b"text" + bytes(4996)


@pytest.mark.parametrize("flags", [RENAME_NOREPLACE, RENAME_EXCHANGE])
def test_renames_with_flags_are_refused(file, flags):
    other = file.with_name("other")
    if flags == RENAME_EXCHANGE:
        other.touch()
    names = os.fsencode(file), os.fsencode(other)
    assert _libc.renameat2(AT_FDCWD, names[0], AT_FDCWD, names[1], flags) == -1
    assert ctypes.get_errno() == errno.EINVAL
