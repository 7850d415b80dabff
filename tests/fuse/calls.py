"""Wrappers of system calls for the mount tests."""

import os

import pytest


def put(path, data, offset, flags=os.O_WRONLY):
    """Call write(2) once at an offset."""
    descriptor = os.open(path, flags, 0o640)
    try:
        return os.pwrite(descriptor, data, offset)
    finally:
        os.close(descriptor)


def refusal(call, *arguments):
    """Return the errno with which a call was refused."""
    assert callable(call)
    with pytest.raises(OSError) as error:  # noqa: PT011  (the caller compares the errno)
        call(*arguments)
    assert error.value.errno is not None
    return error.value.errno


def listed(directory):
    """Return the names in a directory, sorted."""
    # os.listdir, since a directory can be named by bytes and by a descriptor too.
    names = os.listdir(directory)  # noqa: PTH208
    return sorted(names)
