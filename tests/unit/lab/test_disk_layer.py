"""The disk layer without a mount: which data a power cut discards, and which survives."""

import errno

import pytest
from pmxcfs_lab.node.disk_layer import DiskLayer, Failures


@pytest.fixture
def layer(tmp_path):
    return DiskLayer(tmp_path)


def make(layer, name, content):
    """Write a new file, sync it, and return its descriptor."""
    file = layer.create(name, 0o644)
    layer.write(name, content, 0, file)
    layer.fsync(name, 0, file)
    return file


def test_power_cut_discards_unsynced_writes(layer, tmp_path):
    file = make(layer, "/file", b"a" * 2000)
    layer.write("/file", b"b" * 3000, 100, file)
    assert (tmp_path / "file").read_bytes()[100:3100] == b"b" * 3000
    layer.cut_power(7, 0.0)
    assert (tmp_path / "file").read_bytes() == b"a" * 2000


def test_a_removed_shm_file_has_no_faults_while_it_is_open(layer):
    """FUSE writes it within munmap. If that waited, so would every mmap of the process."""
    file = make(layer, "/config.db-shm", b"a")
    layer.rename("/config.db-shm", "/.fuse_hidden01")  # what libfuse does instead of the unlink
    layer.fail(Failures(failing=("write",)))
    assert layer.write("/.fuse_hidden01", b"b", 0, file) == 1


def test_a_torn_write_is_old_or_new_by_whole_sectors(layer, tmp_path):
    file = make(layer, "/file", b"a" * 51_200)
    layer.write("/file", b"b" * 51_200, 0, file)
    layer.cut_power(1, 0.5)
    content = (tmp_path / "file").read_bytes()
    sectors = [content[start : start + 512] for start in range(0, len(content), 512)]
    assert set(sectors) == {b"a" * 512, b"b" * 512}
    assert len(sectors) == 100


def test_the_same_seed_tears_at_the_same_places(tmp_path):
    def run(name, seed):
        folder = tmp_path / name
        folder.mkdir()
        layer = DiskLayer(folder)
        layer.write("/file", b"b" * 30_000, 5000, make(layer, "/file", b"a" * 20_000))
        layer.cut_power(seed, 0.5)
        return (folder / "file").read_bytes()

    assert run("one", 7) == run("two", 7)
    assert run("three", 8) != run("four", 7)


def test_power_cut_reverts_an_unsynced_truncation(layer, tmp_path):
    make(layer, "/file", b"abc" * 1000)
    layer.truncate("/file", 10)
    layer.cut_power(7, 0.0)
    assert (tmp_path / "file").read_bytes() == b"abc" * 1000


@pytest.mark.parametrize("rewritten", [b"", b"b" * 10_240])
def test_a_truncation_is_never_torn(tmp_path, rewritten):
    """Restoring only part of a truncated write-ahead log would corrupt a database."""
    old, has_old_data = b"a" * 5120, set()
    for seed in range(20):
        folder = tmp_path / str(seed)
        folder.mkdir()
        layer = DiskLayer(folder)
        file = make(layer, "/file", old)
        layer.truncate("/file", 0)
        layer.write("/file", rewritten, 0, file)
        layer.cut_power(seed, 0.5)
        content = (folder / "file").read_bytes()
        assert content == old or b"a" not in content
        has_old_data.add(content == old)
    assert has_old_data == {True, False}


def test_lost_sectors_beyond_the_old_end_read_as_zeros(layer, tmp_path):
    layer.write("/file", b"b" * 51_200, 512, make(layer, "/file", b"a" * 512))
    layer.cut_power(3, 0.5)
    content = (tmp_path / "file").read_bytes()
    sectors = {content[start : start + 512] for start in range(512, len(content), 512)}
    assert sectors == {b"b" * 512, bytes(512)}


def test_power_cut_reverts_unsynced_directory_changes(layer, tmp_path):
    for name, content in (("/removed", b"1"), ("/replaced", b"2"), ("/moved", b"3")):
        make(layer, name, content)
    layer.unlink("/removed")
    layer.rename("/moved", "/replaced")
    layer.create("/new", 0o644)
    assert layer.readdir("/", 0) == [".", "..", "new", "replaced"]
    layer.cut_power(7, 0.0)
    found = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert found == {"removed": b"1", "replaced": b"2", "moved": b"3"}


def test_one_fsync_persists_all_earlier_directory_changes(layer, tmp_path):
    file = make(layer, "/synced", b"1")
    make(layer, "/removed", b"2")
    layer.unlink("/removed")
    layer.fsync("/synced", 0, file)
    layer.cut_power(7, 0.0)
    assert [path.name for path in tmp_path.iterdir()] == ["synced"]


def test_torn_power_cut_keeps_a_prefix_of_directory_changes(tmp_path):
    lasting = set()
    for seed in range(20):
        folder = tmp_path / str(seed)
        folder.mkdir()
        layer = DiskLayer(folder)
        for name in "abc":
            layer.create(f"/{name}", 0o644)
        layer.cut_power(seed, 0.5)
        lasting.add("".join(sorted(path.name for path in folder.iterdir())))
    assert lasting == {"", "a", "ab", "abc"}


@pytest.mark.parametrize(
    ("failures", "name", "code"),
    [
        (Failures(), "/config.db", None),
        (Failures(full=True), "/config.db-wal", errno.ENOSPC),
        (Failures(full=True), "/config.db-shm", None),
        (Failures(failing=("write",)), "/config.db", errno.EIO),
        (Failures(failing=("fsync",)), "/config.db", None),
    ],
)
def test_configured_failures_return_their_errno(layer, failures, name, code):
    file = make(layer, name, b"a")
    layer.failures = failures
    found = None
    try:
        layer.write(name, b"more", 1, file)
    except OSError as error:
        found = error.errno
    assert found == code
