"""What the contract test cannot see from outside: when locks are held, and failures halfway."""

import fcntl
import io
import os
from errno import EBADF, EBADMSG, EIO
from unittest.mock import Mock, patch

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import RESTORE_NAME
from pmxcfs.tools.executor import run
from pmxcfs.tools.executor.dialogue import require_confirmation
from pmxcfs.tools.executor.locks import Locks
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, Plan
from pmxcfs.tools.system import remote_locks
from pmxcfs.tools.system.mount import Mount
from tests.support.proxmox_mock import install_perl_mock
from tests.unit.tools.reports import status

GUEST = FileChange(b"nodes/a/lxc/100.conf", None, b"meta: uid=" + b"a" * 20)
MOVE = FileChange(b"nodes/b/lxc/100.conf", GUEST.after, GUEST.after, GUEST.path)
RULES, USERS = (FileChange(path, None, b"new") for path in (b"ha/rules.cfg", b"user.cfg"))


class WatchedMount(Mount):
    """A directory that records the locks at each write and fsync."""

    def __init__(self, root):
        super().__init__(root, root)
        self.locks, self.held = root / "priv/lock", []
        self.locks.mkdir(parents=True)

    def write(self, change):
        self.sync()
        super().write(change)

    def sync(self):
        self.held.append({each.name for each in self.locks.iterdir()})


@pytest.fixture
def mount(tmp_path):
    return WatchedMount(tmp_path)


def execute(mount, *changes, **own):
    return run.execute(Plan([*changes]), run.Job("pytest", lock_wait_s=0.01, **own), mount)


def test_the_lock_of_ha_is_only_held_for_its_own_file(mount):
    execute(mount, GUEST, RULES)
    identity = {"domain-guest-identity"}
    assert mount.held == [identity, {*identity, "domain-ha"}, identity]


@pytest.mark.parametrize(
    ("path", "lock"),
    [
        (b"priv/pve-root-ca.key", "domain-pve-root-ca"),
        (b"priv/pve-root-ca.srl", "domain-pve-root-ca"),
        (b"nodes/a/pve-ssl.pem", "domain-pve-root-ca"),
        (b"priv/ceph.client.admin.keyring", "cephx-key-migration"),
    ],
)
def test_no_key_is_written_while_proxmox_renews_it(mount, path, lock):
    (mount.locks / lock).mkdir()
    with pytest.raises(CommandError, match="another program holds the lock"):
        execute(mount, FileChange(path, None, b"old"))
    assert mount.read(path) is None
    execute(mount, USERS)
    (mount.locks / lock).rmdir()
    execute(mount, FileChange(path, None, b"old"), RULES)
    assert mount.read(path) == b"old"


def test_a_long_plan_lets_go_of_its_locks(mount, monkeypatch):
    monkeypatch.setattr(run, "HOLD_S_MAX", 0)
    execute(mount, USERS, RULES)
    assert mount.held == [{"file-user_cfg"}, {"domain-ha"}, set()]


class SlowMount(WatchedMount):
    """A directory with its own clock, which records for how long each cluster lock is held."""

    def __init__(self, root):
        super().__init__(root)
        self.now_s, self.taken_s, self.held_s = 0.0, {}, []

    def call(self, function, *arguments):
        self.now_s += 0.005
        result = super().call(function, *arguments)
        names = {*self.locks.iterdir()}
        self.held_s += (self.now_s - self.taken_s.pop(x) for x in self.taken_s.keys() - names)
        self.taken_s = dict.fromkeys(names, self.now_s) | self.taken_s
        return result

    def sync(self):
        self.now_s += 5

    def write(self, change):
        Mount.write(self, change)


def test_no_cluster_lock_is_held_for_a_second_however_large_the_plan_is(tmp_path, monkeypatch):
    mount = SlowMount(tmp_path)
    monkeypatch.setattr("pmxcfs.tools.executor.locks.time", Mock(monotonic=lambda: mount.now_s))
    guests = [GUEST._replace(path=b"nodes/a/lxc/%d.conf" % vmid) for vmid in range(100, 600)]
    changes = [*guests, RULES, USERS]
    execute(mount, *changes, plan_again=lambda: Plan(changes))
    assert (mount.now_s > 10, mount.taken_s) == (True, {})
    assert 0.5 <= max(mount.held_s) < 1


def test_nothing_of_a_move_begins_while_the_lock_of_ha_is_held(mount):
    execute(mount, GUEST)
    (mount.locks / "domain-ha").mkdir()
    with pytest.raises(CommandError, match="holds the lock"):
        execute(mount, USERS, MOVE)
    assert mount.read(USERS.path) is None


def test_a_lock_on_the_host_is_respected(mount):
    with (mount.root / "lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(OSError, match="holds the lock"):
            Locks(mount, 0).take([held.name])


def test_a_lock_that_has_passed_to_another_program_stays(mount):
    lock = mount.locks / "file-user_cfg"
    execute(mount, USERS, settle=lambda: os.utime(lock, (1, 1)))
    assert lock.exists()


def test_a_failure_ends_a_command_unless_it_goes_on(mount):
    mount.write(GUEST)
    mount.write(FileChange(MOVE.path, None, b"in the way"))
    with pytest.raises(CommandError, match="has changed since the plan"):
        execute(mount, MOVE, USERS)
    assert mount.read(USERS.path) is None
    assert [*execute(mount, MOVE, USERS, goes_on=lambda *_: True)] == [MOVE]
    assert (mount.read(USERS.path), mount.read(MOVE.path)) == (b"new", b"in the way")


@pytest.mark.parametrize(
    "rest", [Plan([RULES]), Plan([], [Kind.IMPOSSIBLE.of(100, Reason.LOCKED)])]
)
def test_what_is_left_to_do_in_the_end_is_a_failure(mount, rest):
    with pytest.raises(CommandError, match="still to do"):
        execute(mount, USERS, remaining=lambda: rest)


def test_a_read_only_node_waits_for_no_lock(mount, monkeypatch):
    report = status(mountpoint=str(mount.root), writable=False)
    monkeypatch.setattr("pmxcfs.tools.executor.locks.status_of", lambda _: report)
    (mount.locks / "file-user_cfg").mkdir()
    with pytest.raises(CommandError, match="read-only"):
        execute(mount, USERS)


def test_an_fsync_that_only_reports_the_split_brain_is_no_failure(tmp_path):
    (tmp_path / "priv/lock").mkdir(parents=True)
    with patch("os.fsync", side_effect=[OSError(EIO, "Input/output error"), None]) as fsync:
        assert execute(Mount(tmp_path, tmp_path), GUEST) == {}
    assert fsync.call_count == 2


def test_a_second_failed_fsync_is_reported(tmp_path):
    (tmp_path / "priv/lock").mkdir(parents=True)
    failing = patch("os.fsync", side_effect=OSError(EIO, "Input/output error"))
    with failing, pytest.raises(CommandError, match="were written, but fsync failed"):
        execute(Mount(tmp_path, tmp_path), GUEST)


@pytest.mark.parametrize(
    ("program", "is_running", "age_s", "is_freed"),
    [
        (None, False, 5, True),
        (None, True, 5, False),
        (None, False, 115, False),
        ("qm", False, 5, False),
    ],
)
def test_only_a_young_lock_of_our_own_killed_command_is_freed(
    mount, monkeypatch, program, is_running, age_s, is_freed
):
    holder = {"program": program or RESTORE_NAME, "is_running": is_running}
    lock = {"path": "priv/lock/file-user_cfg", "node_id": None, "age_s": age_s, "process": holder}
    report = status(mountpoint=str(mount.root), locks={"held": [lock], "lifetime_s": 120})
    monkeypatch.setattr("pmxcfs.tools.executor.locks.status_of", lambda _: report)
    (mount.root / lock["path"]).mkdir()
    Locks(mount, 0).free_abandoned()
    assert (mount.root / lock["path"]).exists() != is_freed


def test_without_a_terminal_the_question_is_printed_once(monkeypatch, capsys):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    with pytest.raises(CommandError, match="no terminal") as error:
        require_confirmation("Restore?", assume_yes=False)
    assert f"{capsys.readouterr().err}{error.value}".count("Restore?") == 1


@pytest.mark.parametrize("answer", [b"n\n", b"\n", b"yes please\n"])
def test_any_answer_but_yes_declines(monkeypatch, answer):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(answer)))
    with pytest.raises(CommandError, match=r"^nothing was changed"):
        require_confirmation("Restore?", assume_yes=False)


def test_an_unreadable_input_is_no_answer(monkeypatch, capsys):
    """nohup makes standard input unreadable."""
    stdin = Mock(closed=False, isatty=lambda: False)
    stdin.buffer.readline.side_effect = OSError(EBADF, "Bad file descriptor")
    monkeypatch.setattr("sys.stdin", stdin)
    with pytest.raises(CommandError, match="no terminal"):
        require_confirmation("Restore?", assume_yes=False)
    assert "Restore?" in capsys.readouterr().err


def test_nothing_is_written_if_the_plan_is_outdated(mount):
    with pytest.raises(run.OutdatedPlanError):
        execute(mount, USERS, plan_again=lambda: Plan([USERS, RULES]))
    assert mount.read(USERS.path) is None
    assert list(mount.locks.iterdir()) == []


def test_a_directory_that_proxmox_has_created_meanwhile_does_not_outdate_the_plan(mount):
    directory = FileChange(b"virtual-guest", None, DIRECTORY)
    mount.write(directory)
    execute(mount, USERS, directory, plan_again=lambda: Plan([USERS]))
    assert mount.read(USERS.path) == b"new"


def test_a_held_lock_only_fails_its_own_file_if_the_command_goes_on(mount):
    (mount.locks / "file-user_cfg").mkdir()
    failures = execute(mount, USERS, RULES, goes_on=lambda *_: True)
    assert [*failures] == [USERS]
    assert "holds the lock" in failures[USERS]
    assert mount.read(RULES.path) == b"new"


def test_content_that_the_daemon_refuses_is_reported_with_advice(mount):
    refusing = patch.object(mount, "write", side_effect=OSError(EBADMSG, "Bad message"))
    with refusing, pytest.raises(CommandError, match="refuses this content"):
        execute(mount, USERS)


@pytest.fixture
def remote_guest(mount, tmp_path_factory, monkeypatch):
    """Return a change of a guest on another node, whose mock of SSH runs commands here."""
    folder = tmp_path_factory.mktemp("perl")
    monkeypatch.setenv("PERL5LIB", install_perl_mock(folder))
    monkeypatch.setenv("MOCK_FOLDER", str(folder))
    monkeypatch.setattr(
        "pmxcfs.tools.executor.locks.locks_of", lambda x: [f"{folder}/lock"] if x else []
    )
    logins = []

    def login(node):
        logins.append(remote_locks.NodeLocks(node))
        return logins[-1]

    monkeypatch.setattr(remote_locks, "_login", login)
    members = '{"nodelist": {"other": {"online": 1}, "mute": {"online": 1}, "off": {"online": 0}}}'
    (mount.root / ".members").write_text(members)

    def change(node):
        path = f"nodes/{node}/lxc/100.conf".encode()
        Mount.write(mount, FileChange(path, None, b"new"))
        return FileChange(path, b"new", b"old"), folder / "lock"

    yield change
    for each in logins:
        each.close()


def test_a_guests_lock_is_taken_on_its_own_node(mount, remote_guest):
    change, lock = remote_guest("other")
    with lock.open("a") as task:
        fcntl.flock(task, fcntl.LOCK_EX)
        with pytest.raises(CommandError, match=r"holds the lock \S+ on other"):
            execute(mount, change)
    assert mount.read(change.path) == b"new"
    execute(mount, change)
    assert mount.read(change.path) == b"old"
    with lock.open("a") as task:
        fcntl.flock(task, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_guest_is_not_written_without_its_lock_unless_its_node_is_offline(mount, remote_guest):
    with pytest.raises(CommandError, match="SSH to mute fails"):
        execute(mount, remote_guest("mute")[0])
    assert mount.read(b"nodes/mute/lxc/100.conf") == b"new"
    execute(mount, remote_guest("off")[0])


def test_sdn_is_not_written_while_a_client_has_locked_it(mount):
    Mount.write(mount, FileChange(b"sdn/.lock", None, b"token"))
    with pytest.raises(CommandError, match="has locked the SDN configuration"):
        execute(mount, FileChange(b"sdn/zones.cfg", None, b"old"))
    assert mount.read(b"sdn/zones.cfg") is None
