"""Every command reads a backup as people keep it. The real programs make the inputs."""

import json
import os
import re
import shlex
import subprocess
import sys

import apsw
import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.tools.offline import archive_reader, sql_dump
from pmxcfs.tools.offline.import_extract import extract
from pmxcfs.tools.restore.observing import read_source

pytestmark = pytest.mark.tier("ci")

DUMP = "sqlite3 config.db .dump"
STATE = "host/var/lib/pve-cluster"
TOOL = f"{shlex.quote(sys.executable)} -m pmxcfs.tools.db"

HOST = f"""
ln -s nodes/n1 host/etc/pve/local
ln -s nodes/n1/qemu-server host/etc/pve/qemu-server
echo '{{"nodename": "n1"}}' >host/etc/pve/.members
mkdir -p {STATE}/backup host/usr host/proc host/etc/corosync
echo 'totem {{}}' >host/etc/corosync/corosync.conf
cp config.db {STATE}/
sqlite3 {STATE}/history.db 'CREATE TABLE revision (path)'
{DUMP} | head -n 12 | gzip - >{STATE}/backup/config-1795380122.sql.gz
"""

FORMS = {
    **{name: f"{name} <config.db >b" for name in ("gzip", "xz", "zstd", "bzip2", "lz4", "lzop")},
    "pzstd": "pzstd -q <config.db >b",
    "gzip in parts": "(head -c 999 config.db | gzip; tail -c +1000 config.db | gzip) >b",
    "compressed thrice": "gzip <config.db | zstd | xz >b",
    "dump": f"{DUMP} >b",
    "dump by Proxmox VE": f"{DUMP} | gzip - >b",
    "dump with statistics": "cp config.db c; sqlite3 c ANALYZE .dump >b",
    "dump with raw line feeds": "sqlite3 config.db '.dump --newlines' >b",
    "dump with CRLF": r"sqlite3 config.db '.dump --newlines' | sed 's/$/\r/' >b",
    "dump with a BOM": rf"(printf '\357\273\277'; {DUMP}) >b",
    "rows with column names": "sqlite3 -header config.db '.mode insert' 'SELECT * FROM tree' >b",
    "state directory": f"cp -r {STATE} b",
    "tar of the state directory": f"tar cf b -C {STATE} .",
    "tar of the host": "tar czf b host",
    "tar with absolute names": 'tar cPf b --zstd --format=pax "$PWD/host"',
    "old tar format": "tar cf b --format=v7 config.db",
    "incremental tar": "tar cf b -g snar -C host etc",
    "sparse tar": "tar cSJf b config.db",
    "appended tar": "mkdir d; echo old >d/config.db; tar cf b -C d config.db; tar rf b config.db",
    "tar of /etc/pve": "tar cjf b -C host/etc/pve .",
    "tar that followed the links": "tar chf b -C host etc/pve",
    "tars in a tar": "tar cf e.tar -C host etc; tar cf p.tar -C host var; tar czf b e.tar p.tar",
    "zip": "zip -q b.zip config.db; mv b.zip b",
    "zip with links": "zip -qry b.zip host/etc; mv b.zip b",
    "zip from a pipe": f"{DUMP} | zip -q | cat >b",
    "zip in a tar in a zip": "zip -q a config.db; tar czf t a.zip; zip -q b.zip t; mv b.zip b",
    "mounted disk": "cp -a host b",
    "directory above etc/pve": "mkdir b; cp -a host/etc b",
    "rsync -L": "rsync -aL host/etc/pve/ b",
    "directory with one dump": f"mkdir b; {DUMP} | xz >b/monday",
}


@pytest.fixture
def shell(database, tree, tmp_path, monkeypatch):
    """Return a function that runs a script beside ``config.db`` and the files of its ``host``."""

    def call(script):
        environment = os.environ | {"LC_ALL": "C"}
        return subprocess.run(
            ["bash", "-ec", script], env=environment, capture_output=True, text=True, timeout=120
        )

    def checked(script):
        result = call(script)
        assert result.returncode == 0, result.stderr
        return result

    monkeypatch.chdir(tmp_path)
    list(extract(tree, b"", tmp_path / "host/etc/pve"))
    checked(HOST)
    return checked


@pytest.mark.parametrize("form", FORMS)
def test_a_backup_is_restored_whatever_its_form(run, shell, form):
    shell(FORMS[form])
    restored = run("restore", "b", "restored.db")
    assert restored.status == 0, restored.out + restored.err
    assert "1 guest (1 on n1)" in restored.out
    assert run("diff", "--only-content", "config.db", "restored.db").status == 0


@pytest.mark.parametrize("form", ["dump by Proxmox VE", "tar of the host", "tar of /etc/pve"])
@pytest.mark.parametrize(
    "command",
    ["check b", "dump b", "extract b n", "snapshot b n", "repair --yes b n", "import b n"],
)
def test_every_command_reads_a_backup(run, shell, tmp_path, form, command):
    shell(FORMS[form])
    result = run(*command.split())
    assert result.status == 0, result.err
    written = "n" if (tmp_path / "n").exists() else "b"
    assert run("diff", "--only-content", "config.db", written).status == 0


@pytest.mark.parametrize("command", ["settle", "files"])
def test_a_command_that_works_in_place_explains_how_to_unpack(run, shell, command):
    shell(FORMS["gzip"])
    result = run(command, "b")
    assert result.status == 2
    assert run(*shlex.split(result.err.partition("run pmxcfs-db")[2])).status == 0


def test_pipes_are_read(shell):
    shell(f"tar cz host | {TOOL} diff - <({DUMP})")


@pytest.mark.parametrize("encoding", ["UTF-16", "UTF-16LE", "UTF-16BE", "UTF-32"])
@pytest.mark.parametrize("packing", ["mv d b", "tar czf b d"])
def test_a_dump_in_another_encoding_is_refused_with_the_cause(run, shell, encoding, packing):
    shell(f"{DUMP} | iconv -f latin1 -t {encoding} >d; {packing}")
    result = run("restore", "b", "restored.db")
    assert (result.status, "UTF-16 or UTF-32" in result.err) == (2, True), result


def test_a_dump_with_the_escapes_of_newer_versions_is_read(run, shell):
    # sqlite3 writes unistr() and a lower-case x since version 3.50.
    row = r"INSERT INTO tree VALUES(12,0,13,1,5,8,unistr('a\u000ab\\n'''),x'780a');"
    shell(f"({DUMP} | head -n 12; echo {shlex.quote(row)} 'COMMIT;') >b")
    _, entry = json.loads(run("dump", "--json", "--content", "b").out)
    assert (bytes.fromhex(entry["path_hex"]), entry["content_base64"]) == (b"a\nb\\n'", "eAo=")


# several candidates


def test_equal_candidates_are_listed_as_paths_that_select_them(run, shell):
    shell(f"mkdir a; cp config.db a/; {DUMP} | gzip >'b c'; cp -al a z; tar czf t a 'b c' z")
    result = run("restore", "t", "restored.db")
    paths = [shlex.split(line)[0] for line in result.err.splitlines()[1:]]
    assert (result.status, paths) == (2, ["t/a/config.db", "t/b c", "t/z/config.db"])
    assert [run("diff", "config.db", path).status for path in paths] == [0, 0, 0]


def test_of_a_host_its_database_is_used_and_the_rest_is_listed(run, shell):
    shell(FORMS["tar of the host"])
    first, _, *others = run("check", "b").err.splitlines()
    assert first.startswith(f"using b/{STATE}/config.db ")
    assert [line.split()[0] for line in others] == [
        "b/host/etc/pve",
        f"b/{STATE}/backup/config-1795380122.sql.gz",
    ]


# what a backup lacks

GUESTS = "host/etc/pve/nodes/n1/qemu-server"
INCREMENT = (
    "sleep 0.05; tar cf a -g snar {0} host/etc; touch {1}/101.conf; tar cf b -g snar {0} host/etc"
)


@pytest.mark.parametrize("command", ["check b", "restore b n", "extract b n", "snapshot b n"])
def test_guests_that_only_the_files_have_are_named(run, shell, command):
    shell(f"touch {GUESTS}/101.conf; echo 'cores: 2' >>{GUESTS}/100.conf; tar czf b host")
    result = run(*command.split())
    assert "b/host/etc/pve has 1 guest (101) that" in result.out + result.err
    assert "a different configuration or node for 1 guest (100)" in result.out + result.err


def test_a_second_state_directory_on_a_disk_is_compared(run, shell):
    shell(f"touch {GUESTS}/101.conf; mv host/etc/pve files; mkdir {STATE}-persistent")
    assert run("import", "files", f"{STATE}-persistent/config.db").status == 0
    assert "-persistent/config.db has 1 guest (101)" in run("check", "host").out


@pytest.mark.parametrize(
    ("script", "name", "status", "said"),
    [
        (INCREMENT.format("", GUESTS), "b", 0, "is incremental"),
        (INCREMENT.format("--posix", GUESTS), "b", 0, "is incremental"),
        ("tar cf b host/etc/pve/{local,qemu-server}", "b", 0, "not the directory nodes"),
        ("""echo '{"ids": {"7": 0}}' >host/etc/pve/.vmlist""", "host/etc", 0, "lacks 1 guest (7)"),
        ("git init -q host/etc/pve", "host/etc", 0, "version control: .git"),
        ("echo key >host/etc/corosync/authkey", "host", 0, "corosync's key"),
        ("mv host/{var/lib,etc/pve} .; ln -s $PWD/lib host/var", "host", 2, "is not followed"),
        ("tar cf b --no-recursion host/etc/pve", "b", 2, "--one-file-system"),
        ("tar c config.db | split -b 4000 - b.", "b.aa", 2, "cat b.* >joined"),
        ("zip -q - config.db | head -c -30 >b", "b", 2, "is truncated"),
        ("printf 070701%0104d 0 >b", "b", 2, "is a cpio archive"),
    ],
)
def test_a_restore_says_what_is_missing_or_unused(run, shell, script, name, status, said):
    shell(script)
    result = run("restore", name, "restored.db")
    assert (result.status, said in result.err) == (status, True), result
    assert ".git" not in run("dump", "restored.db").out


# logs


@pytest.fixture
def crashed(shell, tmp_path):
    """Leave ``db`` and ``log``: a database whose guest 101 is only in its write-ahead log."""
    connection = apsw.Connection(str(tmp_path / "config.db"))
    connection.execute(
        "INSERT INTO tree SELECT 14, parent, 14, 1, 1, 8, '101.conf', data FROM tree "
        "WHERE name = '100.conf'; UPDATE tree SET version = 14 WHERE inode = 0"
    )
    shell("mkdir d; cp config.db d/db; cp config.db-wal d/log")
    connection.close()


@pytest.mark.parametrize("packing", ["", "tar czf t d"])
@pytest.mark.parametrize(
    ("script", "name"),
    [
        ("mv db config.db; mv log config.db-wal", "config.db"),
        ("mv db config.db.bak; mv log config.db-wal.bak", "config.db.bak"),
        ("mv db config.db; mv log config.db-wal; gzip config.db*", "config.db.gz"),
        ("mv db config.db; mv log config.db-wal; xz config.db", "config.db.xz"),
    ],
)
def test_a_log_that_is_named_like_its_database_is_used(run, shell, crashed, script, name, packing):
    shell(f"(cd d; {script}); {packing}")
    assert json.loads(run("check", "--json", "t" if packing else f"d/{name}").out)["guests"] == 2


@pytest.mark.parametrize("path", ["d/db", "t"])
def test_a_log_with_another_name_is_reported(run, shell, crashed, path):
    shell("tar cf t d")
    assert "'log' beside the database is not used" in run("check", path).out
    assert "rename it to 'db-wal'" in run("restore", path, "restored.db").err


def test_the_log_of_another_database_is_not_used(run, shell, crashed):
    shell("cd d; gzip <db >config.db.gz; mv db config.db; mv log config.db-wal")
    result = json.loads(run("check", "--json", "d/config.db.gz").out)
    assert (result["guests"], result["problems"]) == (1, [])


# damage


@pytest.mark.parametrize(
    "script",
    [
        f"{DUMP} | head -n -1 >b",
        f"{DUMP} | head -c -100 >b",
        f"{DUMP} | sed 's/^COMMIT;/ROLLBACK; -- due to errors/' >b",
        "gzip <config.db | head -c -4 >b",
        "zstd <config.db | head -c -2 >b",
        "tar czf - config.db | head -c -4 >b",
        "tar cf - --sort=name -C host/etc/pve nodes priv | head -c 2560 >b",
    ],
)
def test_a_cut_off_backup_is_only_restored_after_the_advised_repair(run, shell, script):
    shell(f"{script}; mv b ./-b")
    assert run("check", "./-b").status == 1
    refusal = run("restore", "./-b", "restored.db")
    assert refusal.status == 2
    repair, restore = refusal.err.partition("Repair it first: ")[2].split("&&")
    assert run(*shlex.split(repair)[1:], "--yes").status == 0
    assert "1 guest" in run(*shlex.split(restore)[1:]).out


def test_a_missing_decompressor_is_named(run, shell, monkeypatch):
    shell(FORMS["zstd"])
    monkeypatch.setenv("PATH", "/nonexistent")
    assert "apt install zstd" in run("check", "b").err


def test_an_encrypted_zip_is_named(run, shell):
    shell("zip -qP secret b.zip config.db")
    assert "is encrypted" in run("check", "b.zip").err


# untrusted input


@pytest.mark.parametrize(
    "statement",
    [
        "ATTACH 'outside' AS other",
        "VACUUM INTO 'outside'",
        "INSERT INTO tree VALUES(50,0,1,1,1,8,'f',writefile('outside','x'))",
        "INSERT INTO tree VALUES(50,0,1,1,1,8,'f',zeroblob(1000000000))",
        "INSERT INTO tree VALUES(50,0,1,1,1,8,'f',replace('aa','a','aaaa'))",
        "WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT * FROM r",
    ],
)
def test_a_dump_can_only_add_rows(run, shell, tmp_path, statement):
    shell(f"({DUMP}; echo {shlex.quote(statement + ';')}) >b")
    result = run("check", "b")
    assert result.status == 2
    assert "does not belong in a dump" in result.err
    assert not (tmp_path / "outside").exists()


DEDUPLICATED = f"""
mkdir host/aaa host/zzz
echo 'a key' >host/zzz/key && ln -s ../../zzz/key host/etc/corosync/authkey
ln -s ../corosync/corosync.conf host/etc/pve/corosync.conf
cd host/etc/pve
mv storage.cfg ../../aaa/first && ln -s ../../aaa/first storage.cfg
ln -s 100.conf nodes/n1/qemu-server/101.conf
ln -s ../../../qemu-server/101.conf nodes/n1/qemu-server/102.conf
cd ../../..
rmdir host/proc
mv {STATE}/config.db host/aaa/old.db && ln -s ../../../aaa/old.db {STATE}/config.db
"""
"""Replaces equal files by relative links, to earlier and later members, and through other links."""


@pytest.mark.parametrize("packing", ["tar cf b --sort=name host", "zip -qry a host; mv a.zip b"])
def test_links_between_the_members_of_an_archive_are_followed(run, shell, tmp_path, packing):
    shell(f"{DEDUPLICATED}{packing}; mv host unpacked")
    for copy in ("b/host/etc/pve", "unpacked"):
        command = ("repair", "--yes") if copy.startswith("b") else ("import",)
        result = run(*command, copy, f"{command[0]}.db")
        assert (result.status, "3 guests (3 on n1)" in result.out) == (0, True), result
    assert run("diff", "--only-content", "repair.db", "import.db").status == 0
    run("extract", "repair.db", "out")
    assert (tmp_path / "out/corosync.conf").read_text() == "totem {}\n"
    assert (tmp_path / "out/storage.cfg").read_text().startswith("dir: local")
    assert (tmp_path / "out/nodes/n1/qemu-server/102.conf").read_text() == "memory: 512\n"
    assert "2 guests (101, 102) that the selected backup lacks" in run("check", "b").out
    assert read_source(tmp_path / "b", None).key == b"a key\n"


@pytest.mark.parametrize("target", ["$PWD/secret", "../../../secret", "link", "nodes", "gone"])
@pytest.mark.parametrize("source", ["host", "t"])
def test_a_link_that_leads_to_no_member_is_reported_and_not_read(run, shell, target, source):
    shell(f'echo x >secret; ln -s "{target}" host/etc/pve/link; tar cf t -C host etc')
    result = run("import", source, "new.db")
    assert result.status == 2
    assert "'link': is a link to" in result.err


def test_no_name_or_link_in_an_archive_leads_outside(run, shell, tmp_path):
    shell(
        'mkdir outside x; ln -s "$PWD/outside" host/etc/pve/link; touch x/a x/b; '
        "tar cPf t -C host etc/pve; "
        "tar rPf t --transform 's,x/a,etc/pve/link/a,;s,x/b,etc/pve/../../outside/b,' x/a x/b"
    )
    assert run("extract", "t", "out").status == 0
    assert "'../../outside/b': is not a valid path" in run("import", "t", "new.db").err
    assert not list((tmp_path / "outside").iterdir())
    assert not (tmp_path / "out/link").is_symlink()


@pytest.mark.parametrize(
    ("script", "command", "said"),
    [
        ("truncate -s 20G b", "check b", "does not contain"),
        ("cp config.db b; truncate -s 20G b", "check b", "larger than 512 MiB"),
        ("truncate -s 100G x; tar c x | head -c 1M | zstd >b", "check b", "unpacks to more"),
        ("mkdir b; truncate -s 1M $(seq -f b/%g 1200)", "import b n", "limit of 134217728"),
        ("ln -s /dev/zero b", "check b", "does not contain"),
        (
            "cp config.db b; for n in $(seq 9); do gzip b; mv b.gz b; done",
            "check b",
            "8 nested layers",
        ),
    ],
)
def test_huge_input_is_refused_within_little_memory(shell, script, command, said):
    result = shell(f"{script}; ulimit -v 500000; {TOOL} {command} || echo $?")
    assert result.stdout == "2\n"
    assert said in result.stderr


@pytest.mark.parametrize("pack", ["tar czf b host", "zip -qry b.zip host; mv b.zip b"])
def test_the_limit_on_members_grows_with_the_size_of_an_archive(run, shell, monkeypatch, pack):
    monkeypatch.setattr(archive_reader, "MEMBERS_BASE", 50)
    shell(f"touch $(seq -f host/usr/%g 200); {pack}")
    refused = run("check", "b")
    assert refused.status == 2
    assert "has too many files" in refused.err

    shell(f"rm b; head -c 1M /dev/urandom >host/usr/program; {pack}")
    assert run("check", "b").status == 0


@pytest.mark.parametrize(
    ("module", "limit", "form"),
    [(archive_reader, "FILE_BYTES_MAX", "xz"), (sql_dump, "ROWS_MAX", "dump by Proxmox VE")],
)
def test_limits_apply_to_the_unpacked_content(run, shell, monkeypatch, module, limit, form):
    shell(FORMS[form])
    monkeypatch.setattr(module, limit, 5)
    assert re.search("(has more|is larger) than", run("check", "b").err)


def test_the_attribute_files_of_macos_are_left_out_but_others_of_that_name_stay(run, shell):
    shell(
        r"cd host/etc/pve; for f in ._. ._nodes nodes/n1/qemu-server/._100.conf; do "
        r"printf '\0\5\26\7\0\2\0\0Mac OS X' >$f; done; echo mine >._notes; tar cf ../../../b ."
    )
    assert "3 files with macOS metadata" in run("restore", "b", "restored.db").err
    assert run("extract", "restored.db", "tree").status == 0
    assert shell("find tree -name '._*'").stdout == "tree/._notes\n"


def test_a_copy_that_only_lacks_its_nodes_name_is_not_called_damaged(run, shell, tmp_path):
    shell("mkdir b; cp -rL host/etc/pve/qemu-server b")
    with pytest.raises(StorageError, match="--node NAME"):
        read_source(tmp_path / "b", None)
    assert read_source(tmp_path / "b", "n1").tree.find(b"nodes/n1/qemu-server")
    advice = run("restore", "b", "restored.db").err.partition("Specify the node: ")[2]
    done = shell(advice.replace("NAME", "n1").replace("pmxcfs-db", TOOL))
    assert "restored.db is now a copy" in done.stdout
    assert "1 guest (1 on n1)" in done.stdout
