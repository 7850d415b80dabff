"""The history of changes on a mount: what pmxcfs-ctl tells of it, and takes back."""

import json
import re
import secrets
import shutil
import subprocess
import sys
import time

import pytest

from pmxcfs.cli.ctl.client import follow
from tests.fuse.daemon import NODE_NAME, WITHIN_S, Daemon


class Told:
    """What pmxcfs-ctl tells of a daemon's history."""

    def __init__(self, daemon):
        self.mount = daemon.mountpoint
        self._places = [f"--state-dir={daemon.state_dir}", f"--mountpoint={daemon.mountpoint}"]

    def run(self, verb, *arguments, status=0, cwd=None):
        ended = self.try_to_run(verb, *arguments, cwd=cwd)
        assert ended.returncode == status, ended.stdout + ended.stderr
        return ended

    def try_to_run(self, verb, *arguments, cwd=None):
        return subprocess.run(
            [sys.executable, "-m", "pmxcfs.cli.ctl.command_line", verb, *self._places, *arguments],
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )

    def changes(self, path):
        lines = self.run("history", "--json", path).stdout.splitlines()
        return [json.loads(line) for line in lines]


@pytest.fixture(scope="module")
def told(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("history"))
    try:
        daemon.start("--local", "--history", "64")
        yield Told(daemon)
        assert daemon.stop() == 0
        assert daemon.complaints == []
    finally:
        daemon.kill()
        daemon.detach()


def shell(told, command):
    """Run a command in a session of its own, so that it is an action of its own."""
    subprocess.run(["sh", "-ec", command], cwd=told.mount, check=True, start_new_session=True)


def test_the_revisions_of_a_file_are_listed_shown_compared_and_undone(told):
    place = told.mount / "storage.cfg"
    shell(told, "echo 'dir: one' >storage.cfg")
    first = told.changes(str(place))[-1]
    shell(told, "sed -i.bak s/one/two/ storage.cfg")
    assert told.run("history", "storage.cfg").stdout.rstrip(")\n").endswith("sed")
    assert told.run("show", "storage.cfg").stdout == "dir: two\n"
    assert told.run("show", "storage.cfg", str(first["revision"])).stdout == "dir: one\n"
    assert "-dir: one\n+dir: two\n" in told.run("diff", str(place)).stdout

    assert "-dir: two\n+dir: one\n" in told.run("undo", "--yes", str(place)).stdout
    assert place.read_text() == "dir: one\n"
    told.run("undo", "--yes", "storage.cfg")
    assert place.read_text() == "dir: two\n"
    told.run("undo", "--yes", "--to", str(first["revision"]), "storage.cfg")
    assert place.read_text() == "dir: one\n"


def test_the_history_names_who_made_a_change(told):
    shell(told, "echo secret >who.cfg; rm who.cfg")
    changes = told.changes("who.cfg")
    assert (changes[0]["program"], changes[-1]["program"]) == ("sh", "rm")
    assert {change["node"] for change in changes} == {NODE_NAME}


def test_a_program_that_replaces_its_shell_is_not_taken_for_that_shell(told):
    shell(told, "echo text >replaced.cfg; exec rm replaced.cfg")
    assert told.changes("replaced.cfg")[-1]["program"] == "rm"


def test_an_undo_says_if_it_only_takes_back_a_step_or_leaves_a_named_file(told):
    shell(told, "echo 1 >step.cfg; echo 2 >step.cfg")
    assert "only its last step" in told.run("undo", "--yes", "step.cfg").stdout
    shell(told, "echo 3 >step.cfg; echo new >named.cfg")
    said = told.run("undo", "--yes", "step.cfg", "named.cfg", status=1).stdout
    assert "leave    named.cfg: it is new" in said
    assert "only its last step" not in said
    assert (told.mount / "step.cfg").read_text() == "1\n"


def test_who_watches_hears_who_makes_a_change(told):
    run_dir = told.mount.parent / "run"
    watching = follow(run_dir, "watch", path="watched.cfg")
    assert next(watching)["watching"] == "watched.cfg"
    place = told.mount / "watched.cfg"
    place.touch()
    subprocess.run(["rm", place], check=True)
    made, removed = (next(watching)["change"] for _ in range(2))
    assert made["program"].startswith("py")
    assert (removed["action"], removed["program"]) == ("delete", "rm")


def test_a_path_starts_at_the_working_directory_or_at_the_root(told):
    shell(told, "mkdir -p cwd/a; echo 1 >cwd/a/100.conf; echo 1 >top.cfg")
    shell(told, "echo 2 >cwd/a/100.conf; echo 2 >top.cfg")
    said = told.run("undo", "--yes", "100.conf", cwd=told.mount / "cwd/a").stdout
    assert f"These stay as the same action has left them: {told.mount}/top.cfg" in said
    told.run("undo", "--yes", "top.cfg", cwd=told.mount / "cwd/a")
    assert [(told.mount / name).read_text() for name in ("cwd/a/100.conf", "top.cfg")] == [
        "1\n"
    ] * 2
    assert "is not in" in told.run("undo", "--since", "1s", ".", cwd="/", status=1).stderr


def test_the_mount_itself_can_be_named_after_all_in_it_was_removed(told):
    shell(told, "mkdir -p all/a; echo 1 >all/a/f; echo 2 >all/g")
    before = contents(told.mount / "all")
    shell(told, "echo 3 >all/.g.swp")
    shell(told, "rm -r all")
    assert "skip     all/.g.swp" in told.run("undo", "--yes", str(told.mount)).stdout
    assert contents(told.mount / "all") == before


def test_for_a_moment_before_the_history_only_removed_files_come_back(tmp_path):
    daemon = Daemon(tmp_path)
    told = Told(daemon)
    try:
        daemon.start("--local", "--history", "0")
        shell(told, "echo old >removed; echo old >changed")
        assert daemon.stop() == 0
        daemon.start("--local")
        shell(told, "rm removed; echo new >changed; echo new >made")
        said = told.run("undo", "--yes", "--exact", "--since", "yesterday", status=1).stdout
        assert "The earliest here is --since '2" in said
        texts = [(told.mount / name).read_text() for name in ("removed", "changed", "made")]
        assert texts == ["old\n", "new\n", "new\n"]
    finally:
        daemon.kill()
        daemon.detach()


def test_a_change_that_was_never_recorded_is_not_taken_for_the_last_one(tmp_path):
    daemon = Daemon(tmp_path)
    told = Told(daemon)
    place = told.mount / "storage.cfg"
    try:
        daemon.start("--local", "--history", "4")
        place.write_text("1\n")
        place.write_text("2\n")
        assert daemon.stop() == 0
        daemon.start("--local", "--history", "0")
        place.write_text("3\n")
        said = told.run("undo", "--yes", "storage.cfg", status=1).stderr
        assert "the last action is unknown" in said
        assert place.read_text() == "3\n"
        assert "may be missing" in told.run("undo", "--since", "0s", status=1).stderr
    finally:
        daemon.kill()
        daemon.detach()


def test_a_directory_lists_what_is_below_it(told):
    (told.mount / "ha").mkdir()
    (told.mount / "ha" / "groups.cfg").write_text("x")
    paths = [change["path"] for change in told.changes("ha")]
    assert set(paths) == {"ha", "ha/groups.cfg"}


@pytest.mark.parametrize(
    ("verb", "arguments", "sentence"),
    [
        ("show", ["nothing.cfg"], "no changes of nothing.cfg are recorded"),
        ("show", ["known.cfg", "999999"], "known.cfg has no revision 999999"),
        ("undo", ["--yes", "known.cfg"], "it is new; --exact removes it"),
    ],
)
def test_what_cannot_be_done_is_said_with_the_reason(told, verb, arguments, sentence):
    if not (told.mount / "known.cfg").exists():
        (told.mount / "known.cfg").touch()
    ended = told.run(verb, *arguments, status=1)
    assert sentence in ended.stdout + ended.stderr


def test_where_no_history_is_kept_it_is_said_how_to_begin(tmp_path):
    told = Told(Daemon(tmp_path))
    assert "start pmxcfs with --history" in told.run("history", status=1).stderr


def test_only_root_can_read_the_history_whatever_mode_it_had(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.state_dir.mkdir(mode=0o750)
    names = ("history.db", "history.db-wal", "history.db-shm")
    for name in names:
        daemon.state_dir.joinpath(name).touch(mode=0o644)
    try:
        daemon.start("--local")
        daemon.mountpoint.joinpath("file").write_text("x")
        Told(daemon).changes("file")
        modes = {name: (daemon.state_dir / name).stat().st_mode & 0o777 for name in names}
        assert modes == dict.fromkeys(names, 0o600)
    finally:
        daemon.kill()
        daemon.detach()


def test_after_a_kill_the_history_says_that_it_lacks_changes(tmp_path):
    daemon = Daemon(tmp_path)
    told, place = Told(daemon), daemon.mountpoint / "count"
    try:
        daemon.start("--local")
        for number in range(40):
            place.write_text(f"{number}")
        (daemon.mountpoint / "priv/lock/taken").mkdir(parents=True)
        told.changes("count")
        (daemon.mountpoint / "priv/lock/taken").rmdir()
        daemon.kill()
        daemon.detach()
        daemon.start("--local")
        assert place.read_text() == "39"
        assert told.changes("")[-1]["action"] == "missed"
    finally:
        daemon.kill()
        daemon.detach()


# undo


def contents(directory):
    return {
        str(path.relative_to(directory)): None if path.is_dir() else path.read_bytes()
        for path in directory.rglob("*")
    }


@pytest.mark.everyday
def test_a_removed_directory_comes_back_whole_with_its_keys(told):
    node = told.mount / "nodes/node2"
    for name in ("qemu-server/100.conf", "lxc/101.conf", "priv/x", "pve-ssl.key", "lrm_status"):
        node.joinpath(name).parent.mkdir(parents=True, exist_ok=True)
        node.joinpath(name).write_text(f"secret of {name}")
    node.joinpath("openvz").mkdir()
    before = contents(node)
    subprocess.run(["rm", "-r", node], check=True)
    said = told.run("undo", "--yes", str(node)).stdout
    assert contents(node) == before
    assert "restore  nodes/node2/qemu-server/100.conf" in said
    assert re.search(r"by testnode .*rm", said)
    assert "secret of priv" not in said
    assert "secret of pve-ssl" not in said


@pytest.mark.everyday
def test_a_replaced_file_has_its_content_again(told):
    place = told.mount / "large.cfg"
    text = secrets.token_hex(100_000)
    place.write_text(text)
    shell(told, "echo two >large.cfg.tmp.1; mv large.cfg.tmp.1 large.cfg")
    told.run("undo", "--yes", str(place))
    assert place.read_text() == text


def test_everything_since_a_moment_is_as_it_was(told):
    place = told.mount / "since"
    (place / "a/b").mkdir(parents=True)
    for name in ("kept", "changed", "a/gone", "a/b/moved"):
        (place / name).write_text(f"{name}\n")
    before = contents(place)
    time.sleep(1.1)  # a moment is a second
    moment = time.strftime("%H:%M:%S")
    (place / "changed").write_text("other\n")
    (place / "a/b/moved").rename(place / "elsewhere")
    shutil.rmtree(place / "a")
    (place / "new").mkdir()
    (place / "new/file").write_text("new\n")
    said = told.run("undo", "--yes", "--since", moment, str(place)).stdout
    assert "leave    since/new/file: it is new" in said
    assert contents(place) == {**before, "new": None, "new/file": b"new\n"}
    told.run("undo", "--yes", "--exact", "--since", moment, str(place))
    assert contents(place) == before


def test_nothing_is_written_before_somebody_agrees(told):
    place = told.mount / "asked"
    place.mkdir()
    (place / "file").write_text("old\n")
    (place / "file").unlink()
    said = told.run("undo", str(place), status=1)
    assert "restore  asked/file" in said.stdout
    assert not (place / "file").exists(), "nobody has agreed"


def test_names_can_not_forge_lines_or_reach_the_terminal(told):
    name = "a\n2026-12-24 forged\x1b[1m"
    place, moment = told.mount / "names", f"@{time.time()}"
    place.mkdir()
    (place / name).write_text("x\n")
    (place / name).write_text("y\n")
    printed = [
        told.run("history", "names"),
        told.run("diff", f"names/{name}"),
        told.run("undo", "--yes", f"names/{name}"),
        told.run("show", f"names/{name}x", status=1),
        told.run("undo", "--yes", "--since", moment, "names"),
    ]
    for ended in printed:
        assert "\x1b" not in ended.stdout + ended.stderr
        assert not any(line.startswith("2026-12-24 f") for line in ended.stdout.splitlines())
