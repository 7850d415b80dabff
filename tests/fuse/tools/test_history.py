"""``pmxcfs-ctl history``, ``show``, ``diff`` and ``undo`` on a real mount."""

import json
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import time

import pytest

from pmxcfs.tools.system.client import follow
from tests.support.daemon import NODE_NAME, WITHIN_S, Daemon
from tests.support.scenes.history import printed_commands


class Ctl:
    """Runs pmxcfs-ctl for a daemon."""

    def __init__(self, daemon):
        self.mount = daemon.mountpoint
        self._places = [f"--state-dir={daemon.state_dir}", f"--mountpoint={daemon.mountpoint}"]

    def run(self, subcommand, *arguments, status=0, cwd=None):
        ended = self.try_to_run(subcommand, *arguments, cwd=cwd)
        assert ended.returncode == status, ended.stdout + ended.stderr
        return ended

    def try_to_run(self, subcommand, *arguments, cwd=None):
        return subprocess.run(
            [
                sys.executable,
                "-P",  # or a folder named pmxcfs in `cwd` would hide the package
                "-m",
                "pmxcfs.tools.ctl",
                subcommand,
                *self._places,
                *arguments,
            ],
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )

    def run_printed(self, command):
        """Run a command exactly as an undo has printed it."""
        program = f"{shlex.quote(sys.executable)} -m pmxcfs.tools.ctl"
        line = command.replace("pmxcfs-ctl", program, 1)
        subprocess.run(["bash", "-c", line], check=True, timeout=WITHIN_S)

    def changes(self, path):
        lines = self.run("history", "--json", path).stdout.splitlines()
        return [json.loads(line) for line in lines]


@pytest.fixture(scope="module")
def ctl(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("history"))
    try:
        daemon.start("--local", "--history", "64")
        yield Ctl(daemon)
        assert daemon.stop() == 0
        assert daemon.complaints == []
    finally:
        daemon.kill()
        daemon.detach()


def shell(ctl, command):
    """Run a command in a session of its own, so that it is an action of its own."""
    subprocess.run(["sh", "-ec", command], cwd=ctl.mount, check=True, start_new_session=True)


def test_the_revisions_of_a_file_are_listed_shown_compared_and_undone(ctl):
    place = ctl.mount / "storage.cfg"
    shell(ctl, "echo 'dir: one' >storage.cfg")
    first = ctl.changes(str(place))[-1]
    shell(ctl, "sed -i.bak s/one/two/ storage.cfg")
    assert ctl.run("history", "storage.cfg").stdout.rstrip(")\n").endswith("sed")
    assert ctl.run("show", "storage.cfg").stdout == "dir: two\n"
    assert ctl.run("show", "storage.cfg", str(first["revision"])).stdout == "dir: one\n"
    assert "-dir: one\n+dir: two\n" in ctl.run("diff", str(place)).stdout

    assert "storage.cfg:one " in ctl.run("undo", "--yes", str(place)).stdout
    assert place.read_text() == "dir: one\n"
    assert "was itself an undo" in ctl.run("undo", "--yes", "storage.cfg", status=1).stderr
    assert place.read_text() == "dir: one\n"
    ctl.run("undo", "--yes", "--exact", "storage.cfg")
    assert place.read_text() == "dir: two\n"
    ctl.run("undo", "--yes", "--to", str(first["revision"]), "storage.cfg")
    assert place.read_text() == "dir: one\n"


def test_each_save_of_one_message_is_a_finished_revision(ctl):
    save = "echo $n >$f.tmp.$$; mv $f.tmp.$$ $f"
    shell(ctl, f"set -C; f=saved.cfg; for n in 1 22 22 333; do {save}; done")
    changes = ctl.changes("saved.cfg")
    assert [(change["action"], change["size"], change["program"]) for change in changes] == [
        ("create", 2, "mv"),
        ("write", 3, "mv"),
        ("write", 3, "mv"),
        ("write", 4, "mv"),
    ]
    shell(ctl, "set -C; echo 4444 >saved.cfg.tmp.$$; mv saved.cfg.tmp.$$ saved.cfg")
    ctl.run("undo", "--yes", "saved.cfg")
    assert (ctl.mount / "saved.cfg").read_text() == "333\n"


def test_history_records_the_author_of_a_change(ctl):
    shell(ctl, "echo secret >who.cfg; rm who.cfg")
    changes = ctl.changes("who.cfg")
    assert (changes[0]["program"], changes[-1]["program"]) == ("sh", "rm")
    assert {change["node"] for change in changes} == {NODE_NAME}


def test_program_execed_by_a_shell_is_recorded_instead_of_the_shell(ctl):
    shell(ctl, "echo text >replaced.cfg; exec rm replaced.cfg")
    assert ctl.changes("replaced.cfg")[-1]["program"] == "rm"


def test_the_printed_commands_work_in_a_shell(ctl):
    shell(ctl, "echo 1 >step.cfg; echo 2 >step.cfg")
    ctl.run_printed(printed_commands(ctl.run("undo", "--yes", "step.cfg", status=1).stdout)[1])
    name = "it's $new\t.cfg"
    shell(ctl, f"echo 3 >step.cfg; echo new >{shlex.quote(name)}")
    said = ctl.run("undo", "--yes", "step.cfg", name, status=1).stdout
    assert (ctl.mount / "step.cfg").read_text() == "1\n"
    ctl.run_printed(*printed_commands(said))
    assert not (ctl.mount / name).exists()


def test_undo_moves_a_manually_moved_guest_back(ctl):
    shell(ctl, "mkdir -p nodes/from/lxc nodes/to/lxc; echo 1 >nodes/from/lxc/700.conf")
    shell(ctl, "mv nodes/from/lxc/700.conf nodes/to/lxc/")
    ctl.run("undo", "--yes", "nodes")
    assert (ctl.mount / "nodes/from/lxc/700.conf").read_text() == "1\n"
    assert not (ctl.mount / "nodes/to/lxc/700.conf").exists()


def test_a_save_that_pauses_is_not_restored_to_its_first_half(ctl):
    shell(ctl, "echo good >slow.cfg")
    shell(ctl, "(echo first; sleep 2.2; /bin/echo second) >slow.cfg")
    ctl.run_printed(printed_commands(ctl.run("undo", "--yes", "slow.cfg", status=1).stdout)[0])
    assert (ctl.mount / "slow.cfg").read_text() == "good\n"


def test_watch_reports_the_author_of_a_change(ctl):
    run_dir = ctl.mount.parent / "run"
    watching = follow(run_dir, "watch", path="watched.cfg")
    assert next(watching)["watching"] == "watched.cfg"
    place = ctl.mount / "watched.cfg"
    place.touch()
    subprocess.run(["rm", place], check=True)
    made, removed = (next(watching)["change"] for _ in range(2))
    assert made["program"].startswith("py")
    assert (removed["action"], removed["program"]) == ("delete", "rm")


def test_paths_are_relative_to_working_directory_or_mount_root(ctl):
    shell(ctl, "mkdir -p cwd/a; echo 1 >cwd/a/100.conf; echo 1 >top.cfg")
    shell(ctl, "echo 2 >cwd/a/100.conf; echo 2 >top.cfg")
    said = ctl.run("undo", "--yes", "100.conf", cwd=ctl.mount / "cwd/a").stdout
    assert "It also changed top.cfg" in said
    ctl.run("undo", "--yes", "top.cfg", cwd=ctl.mount / "cwd/a")
    assert [(ctl.mount / name).read_text() for name in ("cwd/a/100.conf", "top.cfg")] == ["1\n"] * 2
    assert "is not in" in ctl.run("undo", "--since", "1s", ".", cwd="/", status=1).stderr


def test_undo_of_the_mount_point_restores_a_removed_directory(ctl):
    shell(ctl, "mkdir -p all/a; echo 1 >all/a/f; echo 2 >all/g")
    before = contents(ctl.mount / "all")
    shell(ctl, "echo 3 >all/.g.swp")
    shell(ctl, "rm -r all")
    assert "skip     all/.g.swp" in ctl.run("undo", "--yes", str(ctl.mount)).stdout
    assert contents(ctl.mount / "all") == before


def test_undo_to_a_time_before_the_history_restores_only_removed_files(tmp_path):
    daemon = Daemon(tmp_path)
    ctl = Ctl(daemon)
    try:
        daemon.start("--local", "--history", "0")
        shell(ctl, "echo 'keyboard: de' >datacenter.cfg; echo old >changed")
        assert daemon.stop() == 0
        daemon.start("--local")
        shell(ctl, "rm datacenter.cfg; echo new >changed; echo new >made")
        said = ctl.run("undo", "--yes", "--exact", "--since", "yesterday", status=1).stdout
        assert "start of the history: pmxcfs-ctl undo --since '2" in said
        texts = [(ctl.mount / name).read_text() for name in ("datacenter.cfg", "changed", "made")]
        assert texts == ["keyboard: de\n", "new\n", "new\n"]
    finally:
        daemon.kill()
        daemon.detach()


def test_undo_reports_last_action_as_unknown_after_unrecorded_change(tmp_path):
    daemon = Daemon(tmp_path)
    ctl = Ctl(daemon)
    place = ctl.mount / "storage.cfg"
    try:
        daemon.start("--local", "--history", "4")
        place.write_text("1\n")
        place.write_text("2\n")
        assert daemon.stop() == 0
        daemon.start("--local", "--history", "0")
        place.write_text("3\n")
        said = ctl.run("undo", "--yes", "storage.cfg", status=1).stderr
        assert "the last action is unknown" in said
        assert place.read_text() == "3\n"
        assert "may be missing" in ctl.run("undo", "--since", "0s", status=1).stderr
    finally:
        daemon.kill()
        daemon.detach()


def test_history_of_a_directory_includes_its_descendants(ctl):
    (ctl.mount / "ha").mkdir()
    (ctl.mount / "ha" / "groups.cfg").write_text("x")
    paths = [change["path"] for change in ctl.changes("ha")]
    assert set(paths) == {"ha", "ha/groups.cfg"}


@pytest.mark.parametrize(
    ("subcommand", "arguments", "sentence"),
    [
        ("show", ["nothing.cfg"], "no changes to nothing.cfg are recorded"),
        ("show", ["known.cfg", "999999"], "known.cfg has no revision 999999"),
        ("undo", ["--yes", "known.cfg"], "to remove it: pmxcfs-ctl undo --since"),
        ("undo", ["--before", "999999"], "has no revision 999999"),
    ],
)
def test_an_impossible_request_fails_with_the_reason(ctl, subcommand, arguments, sentence):
    if not (ctl.mount / "known.cfg").exists():
        (ctl.mount / "known.cfg").touch()
    ended = ctl.run(subcommand, *arguments, status=1)
    assert sentence in ended.stdout + ended.stderr


def test_error_for_disabled_history_explains_how_to_enable_it(tmp_path):
    ctl = Ctl(Daemon(tmp_path))
    assert "start pmxcfs with --history" in ctl.run("history", status=1).stderr


def test_only_root_can_read_the_history_whatever_mode_it_had(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.state_dir.mkdir(mode=0o750)
    names = ("history.db", "history.db-wal", "history.db-shm")
    for name in names:
        daemon.state_dir.joinpath(name).touch(mode=0o644)
    try:
        daemon.start("--local")
        daemon.mountpoint.joinpath("file").write_text("x")
        Ctl(daemon).changes("file")
        modes = {name: (daemon.state_dir / name).stat().st_mode & 0o777 for name in names}
        assert modes == dict.fromkeys(names, 0o600)
    finally:
        daemon.kill()
        daemon.detach()


def test_history_reports_a_gap_after_a_kill(tmp_path):
    daemon = Daemon(tmp_path)
    ctl, place = Ctl(daemon), daemon.mountpoint / "count"
    try:
        daemon.start("--local")
        for number in range(40):
            place.write_text(f"{number}")
        (daemon.mountpoint / "priv/lock/taken").mkdir(parents=True)
        ctl.changes("count")
        (daemon.mountpoint / "priv/lock/taken").rmdir()
        daemon.kill()
        daemon.detach()
        daemon.start("--local")
        assert place.read_text() == "39"
        assert ctl.changes("")[-1]["action"] == "missed"
    finally:
        daemon.kill()
        daemon.detach()


# undo


def contents(directory):
    return {
        str(path.relative_to(directory)): None if path.is_dir() else path.read_bytes()
        for path in directory.rglob("*")
    }


@pytest.mark.tier("quick")
def test_undo_restores_a_removed_directory_including_private_keys(ctl):
    node = ctl.mount / "nodes/node2"
    for name in ("qemu-server/100.conf", "lxc/101.conf", "priv/x", "pve-ssl.key", "lrm_status"):
        node.joinpath(name).parent.mkdir(parents=True, exist_ok=True)
        node.joinpath(name).write_text(f"secret of {name}")
    node.joinpath("openvz").mkdir()
    before = contents(node)
    subprocess.run(["rm", "-r", node], check=True)
    said = ctl.run("undo", "--yes", str(node)).stdout
    assert contents(node) == before
    assert re.search("guest 100 +on node2.* create", said)
    assert re.search(r"by testnode .*rm", said)
    assert "secret of priv" not in said
    assert "secret of pve-ssl" not in said


@pytest.mark.tier("quick")
def test_undo_restores_a_replaced_file(ctl):
    place = ctl.mount / "large.cfg"
    text = secrets.token_hex(100_000)
    place.write_text(text)
    shell(ctl, "echo two >large.cfg.tmp.1; mv large.cfg.tmp.1 large.cfg")
    ctl.run("undo", "--yes", str(place))
    assert place.read_text() == text


def test_undo_since_restores_the_earlier_state(ctl):
    place = ctl.mount / "since"
    (place / "a/b").mkdir(parents=True)
    for name in ("kept", "changed", "a/gone", "a/b/moved"):
        (place / name).write_text(f"{name}\n")
    before = contents(place)
    time.sleep(1.1)  # undo's times have a resolution of one second
    moment = time.strftime("%H:%M:%S")
    (place / "changed").write_text("other\n")
    (place / "a/b/moved").rename(place / "elsewhere")
    shutil.rmtree(place / "a")
    (place / "new").mkdir()
    (place / "new/file").write_text("new\n")
    said = ctl.run("undo", "--yes", "--since", moment, str(place)).stdout
    assert "leave    since/new/file: it is new" in said
    assert contents(place) == {**before, "new": None, "new/file": b"new\n"}
    ctl.run("undo", "--yes", "--exact", "--since", moment, str(place))
    assert contents(place) == before


def test_nothing_is_written_without_confirmation(ctl):
    place = ctl.mount / "asked"
    place.mkdir()
    (place / "file").write_text("old\n")
    shell(ctl, "rm asked/file")
    said = ctl.run("undo", str(place), status=1)
    assert re.search("asked/file .* create", said.stdout)
    assert not (place / "file").exists(), "nobody has agreed"
    ctl.run_printed(*printed_commands(said.stdout))
    assert (place / "file").exists()


def test_file_names_cannot_inject_lines_or_terminal_escapes(ctl):
    name = "a\n2026-12-24 forged\x1b[1m"
    place, moment = ctl.mount / "names", f"@{time.time()}"
    place.mkdir()
    (place / name).write_text("x\n")
    shell(ctl, f"echo y >names/{shlex.quote(name)}")
    printed = [
        ctl.run("history", "names"),
        ctl.run("diff", f"names/{name}"),
        ctl.run("undo", "--yes", f"names/{name}"),
        ctl.run("show", f"names/{name}x", status=1),
        ctl.run("undo", "--yes", "--since", moment, "names"),
    ]
    for ended in printed:
        assert "\x1b" not in ended.stdout + ended.stderr
        assert not any(line.startswith("2026-12-24 f") for line in ended.stdout.splitlines())
