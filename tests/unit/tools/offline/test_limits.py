"""Every command that reads an archive refuses an oversized one in little memory and CPU time."""

import gzip
import io
import json
import resource
import subprocess
import sys
import tarfile

import pytest

from pmxcfs.core.options import host_name
from pmxcfs.core.tree.entry import Entry, EntryType
from pmxcfs.tools.offline.catalog import DATABASE, MANIFEST, NESTED
from pmxcfs.tools.offline.snapshots import build

pytestmark = pytest.mark.tier("ci")

MIB = 1 << 20
NAME = f"pmxcfs-{host_name()}-20200101T000000Z.tar.gz"

CAPPED = """
import json, sys
from pathlib import Path
from pmxcfs.tools import ctl, db
from pmxcfs.tools.backup import host_files
from pmxcfs.tools.system import host

host_files.ROOT, host.require_root = Path.cwd(), lambda: None
statuses = []
for line in sys.argv[1:]:
    sys.argv = line.split()
    try:
        (ctl if sys.argv[0] == "ctl" else db).main()
    except SystemExit as end:
        statuses.append(end.code or 0)
print(json.dumps(statuses))
"""


def capped(directory, *commands):
    """Run commands with 400 MiB and 20 s of CPU time; return their statuses and errors."""

    def cap():
        resource.setrlimit(resource.RLIMIT_DATA, (400 * MIB, 400 * MIB))
        resource.setrlimit(resource.RLIMIT_CPU, (20, 20))

    argv = [sys.executable, "-c", CAPPED, *commands]
    ended = subprocess.run(argv, cwd=directory, preexec_fn=cap, capture_output=True, text=True)
    assert (ended.returncode, "memory" in ended.stderr.lower()) == (0, False), ended.stderr
    return json.loads(ended.stdout.splitlines()[-1]), ended.stderr


def header(name, size=0, kind=tarfile.REGTYPE):
    member = tarfile.TarInfo(name)
    member.size, member.type = size, kind
    return member.tobuf(tarfile.GNU_FORMAT)


def file(name, content):
    return gzip.compress(header(name, len(content)) + content + bytes(-len(content) % 512))


def huge(name, mebibytes, kind=tarfile.REGTYPE):
    return (
        gzip.compress(header(name, mebibytes * MIB, kind)) + gzip.compress(b"a" * MIB) * mebibytes
    )


def sparse(name, size):
    member = tarfile.TarInfo(name)
    member.pax_headers = {"GNU.sparse.map": "0,0", "GNU.sparse.size": str(size)}
    return gzip.compress(member.tobuf(tarfile.PAX_FORMAT))


LONG_NAME = header("x", 2, tarfile.GNUTYPE_LONGNAME) + b"a".ljust(512, b"\0")
START, END = file(MANIFEST, b"{}"), gzip.compress(bytes(1024))
OVERSIZED = {
    "first header": (lambda: huge("x", 1000, tarfile.XHDTYPE), "larger than 1 MiB"),
    "long name": (lambda: START + huge("x", 1000, tarfile.GNUTYPE_LONGNAME), "larger than 1 MiB"),
    "inner header": (
        lambda: START + file(NESTED, huge("x", 1000, tarfile.XHDTYPE)),
        "larger than 1 MiB",
    ),
    "host file": (lambda: START + huge("etc/fstab", 3000), "limit of 64 MiB"),
    "database": (lambda: START + huge(DATABASE, 3000), "unpacks to more"),
    "sparse file": (lambda: START + sparse("etc/fstab", 1 << 40), "limit of 64 MiB"),
    "header chain": (lambda: START + gzip.compress(LONG_NAME * 900), "too many headers"),
    "members": (lambda: START + gzip.compress(header("a") * 40_000), "too many files"),
    "nesting": (lambda: START + file("d/" * 10_000 + "f", b""), "longer than 4096"),
}


@pytest.mark.parametrize("part", OVERSIZED)
def test_an_oversized_archive_is_refused_and_stops_no_backup(database, tmp_path, part):
    make, said = OVERSIZED[part]
    for name in ("out", "run"):
        (tmp_path / name).mkdir()
    (tmp_path / "out" / NAME).write_bytes(make() + END)
    statuses, errors = capped(
        tmp_path,
        "ctl backup --state-dir . out",
        "ctl backup --state-dir . --list out",
        f"db dump --host-files out/{NAME}",
        f"db extract --host-files out/{NAME} extracted",
    )
    assert (statuses, said in errors) == ([0, 1, 2, 2], True), errors
    assert not (tmp_path / "extracted").exists()


def test_a_file_is_extracted_beside_very_deep_directories(tree, tmp_path):
    parent = tree.find(b"nodes").inode
    for inode in range(100, 50_100):
        tree.put(Entry(inode, parent, inode, 1, 1, EntryType.DIRECTORY, b"d", 0, b""))
        parent = inode
    root = tree.root
    tree.put(Entry(0, 0, parent, 1, 1, root.type, root.name, 0, b""))
    build(tree, tmp_path / "config.db")
    for name in ("out", "run"):
        (tmp_path / name).mkdir()
    statuses, errors = capped(
        tmp_path,
        "db extract config.db one storage.cfg",
        "db extract config.db all",
        "db dump config.db",
        "ctl backup --state-dir . out",
        "ctl backup --state-dir . --list out",
    )
    assert (statuses, errors.count("longer than 4096")) == ([0, 2, 2, 0, 0], 2), errors
    assert (tmp_path / "one/storage.cfg").read_text().startswith("dir: local")


def test_host_files_are_extracted_from_any_depth_below_the_limit(run, tmp_path):
    deep = "d/" * 1500 + "f"
    with tarfile.open(tmp_path / "a.tar.gz", "w:gz") as tar:
        for name in (MANIFEST, deep):
            member = tarfile.TarInfo(name)
            member.size = 2
            tar.addfile(member, io.BytesIO(b"{}"))
    try:
        assert run("extract", "--host-files", tmp_path / "a.tar.gz", tmp_path / "out").status == 0
        assert (tmp_path / "out" / deep).read_text() == "{}"
    finally:
        subprocess.run(["rm", "-rf", tmp_path / "out"], check=True)  # shutil.rmtree is recursive
