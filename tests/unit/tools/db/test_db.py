"""Exit statuses of pmxcfs-db, and its text and JSON output."""

import base64
import json
import os
import shlex
import signal
import subprocess
import sys
import time

import pytest

from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.snapshots import build

COMMANDS = (
    "check",
    "dump",
    "extract",
    "diff",
    "snapshot",
    "restore",
    "repair",
    "import",
    "settle",
    "files",
)


@pytest.mark.parametrize("command", COMMANDS)
def test_help_of_every_subcommand_has_an_example(run, command):
    result = run(command, "--help")
    assert result.status == 0
    assert f"pmxcfs-db {command} " in result.out.partition("Example")[2]


@pytest.mark.parametrize(
    "arguments", [(), ("no-such-command",), ("check",), ("check", "a", "b"), ("check", "--wrong")]
)
def test_usage_error_exits_with_255(run, arguments):
    assert run(*arguments).status == 255


def test_check_summarises_an_intact_database(run, database):
    result = run("check", database)
    assert result.status == 0
    assert result.out == f"{database}: sound (version 13, 9 entries, 6034 bytes)\n"


def test_check_prints_json(run, database):
    value = json.loads(run("check", "--json", database).out)
    assert (value["sound"], value["readable"], value["problems"]) == (True, True, [])
    assert (value["version"], value["entries"], value["bytes"]) == (13, 9, 6034)


def test_dump_prints_a_line_for_every_entry(run, database):
    lines = run("dump", database).out.splitlines()
    assert [line.split()[-1] for line in lines] == [
        "path",
        "/",
        "/empty",
        "/nodes",
        "/nodes/n1",
        "/nodes/n1/qemu-server",
        "/nodes/n1/qemu-server/100.conf",
        "/priv",
        "/priv/\\xff\\n",
        "/storage.cfg",
    ]


def test_dump_shows_node_names_and_local_time(run, make_tree, tmp_path):
    conf = b"nodelist {\n  node {\n    name: pve1\n    nodeid: 1\n  }\n}\n"
    build(make_tree({b"corosync.conf": conf}, 1_700_000_000), tmp_path / "named.db")
    line = run("dump", tmp_path / "named.db").out.splitlines()[2]
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(1_700_000_000))
    assert f" pve1  {when} " in line


def test_dump_prints_json_with_or_without_content(run, database):
    without = json.loads(run("dump", "--json", database).out)
    with_content = json.loads(run("dump", "--json", "--content", database).out)
    (odd,) = (entry for entry in with_content if entry["path"] == "priv/\\xff\\n")
    assert bytes.fromhex(odd["path_hex"]) == b"priv/\xff\n"
    assert base64.b64decode(odd["content_base64"]) == b"\x00\xff" * 3000
    assert all("content_base64" not in entry for entry in without)


def test_broken_pipe_prints_no_traceback(database):
    command = f"{shlex.quote(sys.executable)} -m pmxcfs.tools.db dump {database} | head -n 1"
    result = subprocess.run(
        ["sh", "-c", command], capture_output=True, text=True, check=True, timeout=60
    )
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_an_interrupted_command_leaves_no_copy_behind(database, tmp_path, number):
    program = (
        "import os, signal, sys\n"
        "import pmxcfs.tools.offline.check as checking, pmxcfs.tools.db as db\n"
        "print(flush=True)\n"
        # Background jobs of a shell ignore SIGINT, and these tests may run as one.
        "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        f"checking.check_rows = lambda found: os.kill(os.getpid(), {int(number)})\n"
        f"sys.argv = ['pmxcfs-db', 'check', {str(database)!r}]\n"
        "db.main()"
    )
    (tmp_path / "tmp").mkdir()
    environment = os.environ | {"TMPDIR": str(tmp_path / "tmp")}
    result = subprocess.run(
        [sys.executable, "-c", program], env=environment, check=False, timeout=60
    )
    assert result.returncode == (130 if number == signal.SIGINT else 128 + number)
    assert list((tmp_path / "tmp").iterdir()) == []


def loaded_with(module, *names):
    """Return which of these modules are loaded once a module is imported."""
    program = f"import sys, {module}; print(*{set(names)!r} & set(sys.modules))"
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60
    )
    return set(result.stdout.split())


def test_daemon_does_not_import_cli_modules():
    assert loaded_with("pmxcfs.daemon.main", "typer", "pmxcfs.tools") == set()


@pytest.mark.parametrize(
    ("tool", "unneeded"), [("ctl", "pmxcfs.core.storage"), ("db", "pmxcfs.core.tree")]
)
def test_tools_do_not_import_the_event_loop_or_rarely_used_modules(tool, unneeded):
    module = f"pmxcfs.tools.{tool}"
    assert loaded_with(module, "trio", "structlog", unneeded) == set()


@pytest.mark.parametrize(
    "arguments",
    [
        *(("check",), ("dump",), ("extract", "out"), ("snapshot", "out"), ("repair", "out")),
        *(("settle",), ("diff", "sound"), ("restore", "old")),
    ],
)
@pytest.mark.parametrize("kind", ["missing", "garbage", "empty", "directory"])
def test_non_database_file_exits_with_2_and_a_short_error(run, database, tmp_path, arguments, kind):
    wrong = tmp_path / "wrong.db"
    match kind:
        case "garbage":
            wrong.write_bytes(b"garbage\n" * 100)
        case "empty":
            wrong.touch()
        case "directory":
            wrong.mkdir()
    database.rename(tmp_path / "sound")
    command, *rest = arguments
    result = run(command, wrong, *(tmp_path / name for name in rest))
    is_copied_as_it_is = command == "snapshot" and kind in ("garbage", "empty")
    assert result.status == (1 if is_copied_as_it_is and kind == "empty" else 2)
    assert result.err.startswith("pmxcfs-db: ") or is_copied_as_it_is
    assert not (tmp_path / "old").exists()


def test_copy_without_its_wal_is_flagged_and_not_restored(run, tmp_path):
    copied = tmp_path / "copied.db"
    build(Tree.new(), copied)
    result = run("check", copied)
    assert result.status == 1
    assert "copied without its config.db-wal" in result.out
    assert run("restore", copied, tmp_path / "config.db").status == 2
    assert not (tmp_path / "config.db").exists()


def test_empty_tree_with_its_wal_is_valid(run, tmp_path):
    build(Tree.new(), tmp_path / "new.db")
    (tmp_path / "new.db-wal").touch()
    assert run("check", tmp_path / "new.db").status == 0
    assert run("snapshot", tmp_path / "new.db", tmp_path / "copy.db").status == 0


@pytest.mark.parametrize("damaged_bytes", [16, 18, 100])
def test_small_database_with_a_damaged_header_is_fully_repaired(
    run, database, tmp_path, damaged_bytes
):
    content = database.read_bytes()
    damaged = tmp_path / "damaged.db"
    damaged.write_bytes(bytes(damaged_bytes) + content[damaged_bytes:])
    run("repair", "--yes", damaged, tmp_path / "new.db")
    assert run("diff", "--only-content", database, tmp_path / "new.db").status == 0
