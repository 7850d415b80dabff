"""No copy that the tools write is open to other users at any moment, even with umask 000."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.tier("ci")

WATCHED = """
import os, sys
from pathlib import Path
from pmxcfs.tools import ctl, db
from pmxcfs.tools.backup import host_files
from pmxcfs.tools.restore import restore_points
from pmxcfs.tools.system import host

def look(event, _arguments):
    if event in ("open", "os.chmod", "os.link", "os.rename", "os.remove", "os.mkdir", "end"):
        for entry in (*os.scandir("out"), *os.scandir("tmp")):
            if entry.stat().st_mode & 0o077:
                os.write(1, f"EXPOSED {entry.path} before {event}".encode())
                os._exit(1)

host_files.ROOT, host.require_root = Path.cwd(), lambda: None
os.umask(0)
sys.addaudithook(look)
restore_points.keep([], Path("config.db").rename("out/config.db"))
for line in sys.argv[1:]:
    sys.argv = line.format(archive=next(Path("out").glob("*.gz"), None)).split()
    try:
        (ctl if sys.argv[0] == "ctl" else db).main()
    except SystemExit as end:
        assert not end.code, line
look("end", ())
"""


def test_copies_are_private_from_their_creation(database, tmp_path):
    for name in ("out", "tmp", "run"):
        (tmp_path / name).mkdir()
    orphan = "UPDATE tree SET parent = 99 WHERE name = 'priv'"
    script = f'sqlite3 config.db .dump >dump; cp config.db bad.db; sqlite3 bad.db "{orphan}"'
    subprocess.run(script, shell=True, cwd=tmp_path, check=True)
    commands = [
        "ctl backup --state-dir out out",
        "db snapshot out/config.db out/snapshot",
        "db snapshot dump out/of-dump",
        "db extract {archive} out/new/parents/tree",
        "db import out/new/parents/tree out/imported",
        "db repair --yes bad.db out/repaired",
        "db restore {archive} out/config.db",
    ]
    ended = subprocess.run(
        ["env", f"TMPDIR={tmp_path}/tmp", sys.executable, "-c", WATCHED, *commands],
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    written = [*(tmp_path / "out").rglob("*")]
    assert {"report.json", "priv", "way-back.json"} <= {each.name for each in written}
    assert [each for each in written if each.stat().st_mode & 0o077] == []
