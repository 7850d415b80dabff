"""A damaged backup is read or refused with a reason, and damage never passes for a good copy."""

import gzip
import subprocess
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pmxcfs.core.errors import StorageError
from pmxcfs.tools.db.repair import repaired_tree
from pmxcfs.tools.offline import guests, snapshots, sql_dump
from pmxcfs.tools.offline.backup_reader import open_backup
from tests.support.mutations import mutated, mutations

pytestmark = pytest.mark.tier("ci")

SETTINGS = settings(
    max_examples=40,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)

FILES = {
    b"storage.cfg": b"dir: local\n",
    b"nodes/n1/lxc/100.conf": b"memory: 1\n",
    b"priv/" + b"long" * 30: b"key",
}
PACKING = """
sqlite3 config.db .dump >sql
tar cf tar --format=gnu -b1 -C pve .
tar cf pax --format=pax -b1 -S config.db
zip -qr files.zip pve
zip -q database.zip config.db
gzip <sql >sql.gz
xz <config.db >db.xz
bzip2 <tar >tar.bz2
zstd -q <pax >pax.zst
tar czf nested database.zip
"""
WITH_CHECKSUM = ["sql.gz", "db.xz", "tar.bz2", "pax.zst", "database.zip", "nested"]
SQL_WORDS = [
    *(b"'", b'"', b";", b"(", b")", b",", b"--", b"/*", b"NULL", b"X'0'", b"1e999", b"9" * 30),
    *(b"char(", b"char(55296)", b"replace(", rb"unistr('\ud800')", b"\n.x", b"VALUES", b"\xff"),
]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)


@pytest.fixture(scope="module")
def samples(tmp_path_factory):
    directory = tmp_path_factory.mktemp("samples")
    for name, content in FILES.items():
        path = directory / "pve" / name.decode()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    with open_backup(directory / "pve") as backup:
        snapshots.build(backup.found.tree, directory / "config.db")
    subprocess.run(["sh", "-ec", PACKING], cwd=directory, check=True)
    return directory


def files_if_sound(content):
    """Read a backup as the commands do; return its files, or None if it is damaged."""
    with tempfile.NamedTemporaryFile() as file:
        file.write(content)
        file.flush()
        try:
            with open_backup(Path(file.name)) as backup:
                examination = backup.examine()
        except StorageError:
            return None
    tree = repaired_tree(examination)
    list(guests.left_out(examination))
    files = {tree.path_of(each.inode): each.data for each in tree.entries() if each.data}
    return files if examination.is_sound else None


@SETTINGS
@given(name=st.text("';-/*\n\"`.x", min_size=1), size_bytes=st.integers(4, 40))
def test_a_dump_is_read_the_same_wherever_its_chunks_end(name, size_bytes):
    quoted = name.replace("'", "''")
    dump = f"-- a;'\nINSERT /* ;' */ INTO tree VALUES(2,0,1,1,1,8,'{quoted}',X'3b');\n".encode()
    chunks = [dump[at : at + size_bytes] for at in range(0, len(dump), size_bytes)]
    with tempfile.TemporaryDirectory() as directory:
        assert sql_dump.load(chunks, Path(directory, "db")) == []
        with snapshots.private_connection(Path(directory, "db")) as connection:
            assert connection.execute("SELECT name, data FROM tree").fetchall() == [(name, b";")]


def with_tar_checksums(original, changed):
    """Correct the checksums of a tar's headers, so that the reader looks at their fields."""
    content = bytearray(changed)
    for at in range(0, min(len(original), len(changed)) - 511, 512):
        if original[at + 257 : at + 262] == b"ustar":
            content[at + 148 : at + 156] = b" " * 8
            content[at + 148 : at + 155] = b"%06o\0" % sum(content[at : at + 512])
    return bytes(content)


@pytest.mark.parametrize("name", WITH_CHECKSUM)
@SETTINGS
@given(changes=mutations())
def test_a_backup_with_a_checksum_is_intact_or_reported(samples, name, changes):
    assert files_if_sound(mutated((samples / name).read_bytes(), changes)) in (None, FILES)


@pytest.mark.parametrize("name", ["sql", "tar", "pax", "files.zip"])
@SETTINGS
@given(share=st.floats(0, 1))
def test_a_cut_off_backup_is_complete_or_reported(samples, name, share):
    content = (samples / name).read_bytes()
    assert files_if_sound(content) == FILES
    assert files_if_sound(content[: int(share * len(content))]) in (None, FILES)


@pytest.mark.parametrize("name", ["sql", "tar", "pax", "files.zip"])
@settings(SETTINGS, max_examples=100)
@given(changes=mutations(SQL_WORDS), is_compressed=st.booleans())
def test_a_malformed_backup_is_read_or_refused(samples, name, changes, is_compressed):
    original = (samples / name).read_bytes()
    content = with_tar_checksums(original, mutated(original, changes))
    files_if_sound(gzip.compress(content) if is_compressed else content)
