"""Long names, deep paths, large offsets, and writes that the kernel splits."""

import contextlib
import errno
import os

import pytest

from tests.fuse.calls import listed, put, refusal

MEBIBYTE = 1024 * 1024
DEPTH = 150

NAMES = {
    "255 bytes": b"x" * 255,
    "1024 bytes": b"y" * 1024,
    "no UTF-8": b"\xff\xfe\x80name",
    "no UTF-8, 255 bytes": b"\xc3" * 255,
    "half a character": "näme".encode()[:2],
    "all bytes there are": bytes(set(range(1, 256)) - {ord("/")}),
    "a newline": b"first\nsecond",
    "spaces alone": b"  ",
    "a quote and a backslash": b"\"'\\",
    "three dots": b"...",
}


@contextlib.contextmanager
def opened(path, flags, at=None):
    descriptor = os.open(path, flags, 0o640, dir_fd=at)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("name", [pytest.param(name, id=what) for what, name in NAMES.items()])
def test_unusual_name_works_in_every_call(place, name):
    with opened(place, os.O_DIRECTORY) as here:
        with opened(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, here) as descriptor:
            os.write(descriptor, b"text")
        os.rename(name, b"plain", src_dir_fd=here, dst_dir_fd=here)
        os.mkdir(name, dir_fd=here)
        os.utime(name, (1, 7), dir_fd=here)
        os.rmdir(name, dir_fd=here)
        os.rename(b"plain", name, src_dir_fd=here, dst_dir_fd=here)
        with opened(name, os.O_RDONLY, here) as descriptor:
            assert os.read(descriptor, 10) == b"text"
        assert listed(os.fsencode(place)) == [name]
        os.unlink(name, dir_fd=here)
    assert listed(place) == []


def test_unicode_equivalent_names_are_distinct(place):
    composed, decomposed = "\u00e9", "e\u0301"
    for name in (composed, decomposed, composed.upper()):
        (place / name).write_text(name)
    assert listed(place) == sorted([composed, decomposed, composed.upper()])
    assert (place / decomposed).read_text() == decomposed


def _descend(top, name, *, make):
    """Return the descriptor of a directory DEPTH levels down; optionally create the path."""
    here = os.open(top, os.O_DIRECTORY)
    for level in range(DEPTH):
        if make:
            os.mkdir(name(level), dir_fd=here)
        below = os.open(name(level), os.O_DIRECTORY, dir_fd=here)
        os.close(here)
        here = below
    return here


def _short_name(level):
    return b"level%d" % level


def _long_name(level):
    return b"%03d-" % level + b"n" * 250


def test_path_of_150_levels_works_in_every_call(place):
    os.close(_descend(place, _short_name, make=True))
    deep = place / "/".join(_short_name(level).decode() for level in range(DEPTH))
    (deep / "f").write_bytes(b"deep")
    (deep / "f").rename(place / "shallow")
    (place / "shallow").rename(deep / "g")
    os.truncate(deep / "g", 2)
    assert (deep / "g").read_bytes() == b"de"
    assert refusal(os.rmdir, deep) == errno.ENOTEMPTY
    (deep / "g").unlink()
    deep.rmdir()
    assert deep.parent.exists()


def test_a_deep_tree_and_strange_names_survive_a_restart(
    new_daemon,
    binding,
):
    daemon = new_daemon()
    daemon.start("-l")
    here = _descend(daemon.mountpoint, _long_name, make=True)
    for name in NAMES.values():
        with opened(name, os.O_WRONLY | os.O_CREAT, here) as descriptor:
            os.write(descriptor, name)
    os.close(here)
    assert daemon.stop() == 0

    daemon.start("-l")
    here = _descend(daemon.mountpoint, _long_name, make=False)
    for name in NAMES.values():
        with opened(name, os.O_RDONLY, here) as descriptor:
            assert os.read(descriptor, 2000) == name
    os.close(here)
    assert daemon.stop() == 0
    assert daemon.complaints == []


@pytest.mark.parametrize("start", [0, 1, 4095, MEBIBYTE // 2 + 1, MEBIBYTE - 1])
@pytest.mark.parametrize("excess", [1, 4096, MEBIBYTE])
def test_write_across_the_size_limit_is_short_or_fails_with_efbig(place, start, excess):
    file = place / "f"
    file.write_bytes(b"a" * start)
    try:
        written = put(file, b"b" * (MEBIBYTE - start + excess), start)
    except OSError as refused:
        if refused.errno != errno.EFBIG:
            raise
        written = 0
    assert start + written <= MEBIBYTE
    assert file.read_bytes() == b"a" * start + b"b" * written


def test_sendfile_and_copy_file_range_work(place):
    data = os.urandom(300_000)
    (place / "source").write_bytes(data)
    with (
        opened(place / "source", os.O_RDONLY) as source,
        opened(place / "sent", os.O_WRONLY | os.O_CREAT) as sent,
        opened(place / "copied", os.O_WRONLY | os.O_CREAT) as copied,
    ):
        while os.sendfile(sent, source, None, MEBIBYTE):
            pass
        os.lseek(source, 0, os.SEEK_SET)
        while os.copy_file_range(source, copied, MEBIBYTE):
            pass
    assert (place / "sent").read_bytes() == data
    assert (place / "copied").read_bytes() == data


def test_seeking_finds_the_end_and_no_holes(place):
    put(place / "f", b"x", 9999, os.O_WRONLY | os.O_CREAT)
    with opened(place / "f", os.O_RDONLY) as descriptor:
        assert os.lseek(descriptor, 0, os.SEEK_END) == 10_000
        assert os.lseek(descriptor, 0, os.SEEK_DATA) == 0
        assert os.lseek(descriptor, 0, os.SEEK_HOLE) == 10_000
        assert refusal(os.lseek, descriptor, 10_000, os.SEEK_DATA) == errno.ENXIO
