"""The package's maintainer scripts and ``make install``, without a package or a machine."""

import json
import os
import shlex
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

from pmxcfs.core.storage.kept.merge_bases import KeptTreeMetadata
from pmxcfs.core.tree.operations import Create
from tests.support.crashed_state import crash_after

pytestmark = pytest.mark.tier("ci")

PACKAGING = Path(__file__).parents[3] / "packaging"
STATE = "var/lib/pve-cluster"

SCRATCH = """\
for directory in etc usr var; do
    mkdir -p "$0/$directory" "$0/overlay/$directory"
    layers="lowerdir=/$directory,upperdir=$0/$directory,workdir=$0/overlay/$directory"
    mount -t overlay -o "$layers" overlay "/$directory"
done
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system /usr/lib/pmxcfs/bin
cp "$0/programs/python" /usr/lib/pmxcfs/bin
ln -sf "$(command -v pmxcfs-db)" "$(command -v pmxcfs-ctl)" /usr/lib/pmxcfs/bin
touch /usr/lib/pmxcfs/default-options
rm -f /usr/sbin/policy-rc.d
exec "$@"
"""
"""A script that runs a command with all its changes redirected to the directory ``$0``."""


class Host:
    """A copy of this host, on which the package's scripts run.

    Attributes:
        state: where the database is.
        c_daemon: the program of the other package, if a test makes it.
        calls: the commands with which they asked systemd and dpkg for something.
    """

    def __init__(self, root):
        self.state = root / STATE
        self.state.mkdir(parents=True)
        self.c_daemon = root / "usr/bin/pmxcfs"
        self.calls = []
        self._root = root
        self._calls = root / "calls"
        self._calls.touch()
        self._programs = root / "programs"
        self._programs.mkdir()
        for name in ("systemctl", "deb-systemd-helper", "deb-systemd-invoke", "dpkg-divert"):
            program = self._programs / name
            program.write_text(f'#!/bin/sh\necho "{name} $*" >>{self._calls}\n')
            program.chmod(0o755)
        with (self._programs / "systemctl").open("a") as systemctl:
            systemctl.write('[ "$1" != is-active ] || echo failed\n')
        python = self._programs / "python"
        python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
        python.chmod(0o755)

    def pretend_to_have(self, version):
        """Make dpkg report that this version of the package is installed."""
        self.replace_program("dpkg-query", f"printf {version}")

    def replace_program(self, name, script):
        program = self._programs / name
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    def run(self, script, *arguments, status=0):
        """Run a maintainer script as dpkg does; return its output."""
        debian, program = PACKAGING / "debian", self._programs / script
        parts = ("diversions.sh", "last_changes.sh", "handover.sh")
        functions = "".join((debian / part).read_text() for part in parts)
        program.write_text((debian / script).read_text().replace("@FUNCTIONS@\n", functions))
        program.chmod(0o755)
        return self.run_program(program, *arguments, status=status)

    def run_program(self, program, *arguments, status=0):
        """Run a program, which must exit with ``status``; return its output."""
        own = f"{self._programs}:{Path(sys.executable).parent}"
        on_a_copy = ["unshare", "--mount", "sh", "-ec", SCRATCH, str(self._root)]
        ended = subprocess.run(
            [*on_a_copy, program, *arguments],
            env=os.environ
            | {"PATH": f"{own}:{os.environ['PATH']}", "DPKG_ADMINDIR": "/var/lib/dpkg"},
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
        assert ended.returncode == status, ended.stderr
        self.calls = self._calls.read_text().splitlines()
        return ended.stderr


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@pytest.mark.needs("namespaces")
def test_a_purge_removes_no_data(host):
    (host.state / "config.db").write_text("all files of the node")
    for script, action in (("prerm", "remove"), ("postrm", "remove"), ("postrm", "purge")):
        host.run(script, action)
    assert (host.state / "config.db").read_text() == "all files of the node"


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("state", ["merged", "unmerged", "without a note", "without a database"])
def test_a_purge_removes_old_secrets_unless_they_may_be_needed(host, state):
    tree = host.state / "config.db.lost-20260101T120000"
    old = [tree.name, f"{tree.name}-base", "history.db", "history.db-wal", "config.db.common-1-2"]
    data = {"config.db", "config.db.20260101T120000Z"}
    for name in (*old, *data):
        (host.state / name).write_text("secret")
    if state != "without a note":
        note = KeptTreeMetadata("", None, 0, (), 0, is_merged=state != "unmerged")
        Path(f"{tree}-note").write_text(json.dumps(asdict(note)))
    if state == "without a database":
        (host.state / "config.db").unlink()
    before = {each.name for each in host.state.iterdir()}
    host.run("postrm", "remove")
    said = host.run("postrm", "purge")
    assert {each.name for each in host.state.iterdir()} == (data if state == "merged" else before)
    assert (tree.name in said) == (state in ("unmerged", "without a note"))


@pytest.mark.needs("namespaces")
def test_removal_restores_c_daemon_files_and_settles_the_database(host):
    crash_after(host.state / "config.db", Create(b"a"), is_committed=True)
    add_c_daemon(host)
    host.run("prerm", "remove")
    assert not (host.state / "config.db-wal").exists()
    assert host.c_daemon.read_text() == "the C daemon"
    assert any(call.endswith(" start pve-cluster.service") for call in host.calls)


@pytest.mark.needs("root")
def test_removal_leaves_a_c_daemon_that_still_runs_and_its_database_alone(host):
    crash_after(host.state / "config.db", Create(b"a"), is_committed=True)
    add_c_daemon(host)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as c_daemon:
        pid = c_daemon.pid
        host.replace_program("systemctl", f"echo {pid} | tee /run/pve-cluster.pid")
        host.run("prerm", "remove")
    assert (host.state / "config.db-wal").exists()
    assert host.c_daemon.read_text() == "the C daemon"


def add_c_daemon(host):
    host.c_daemon.parent.mkdir(parents=True)
    host.c_daemon.with_suffix(".pve-cluster").write_text("the C daemon")


def strand_changes(host):
    """Leave changes in a log, with no database that could take them."""
    crash_after(host.state / "config.db", Create(b"a"), is_committed=True)
    (host.state / "config.db").unlink()


def refusal_of(host, way_back):
    """Try to leave this release, which must fail before the C daemon is in place."""
    add_c_daemon(host)
    host.pretend_to_have("0.10")
    if way_back == "uninstall":
        script = 'touch /usr/lib/pmxcfs/installed-files; PREFIX=/usr exec "$0" uninstall'
        return host.run_program("sh", "-c", script, PACKAGING / "install.sh", status=1)
    said = host.run("prerm", *way_back.split(), status=1)
    assert host.c_daemon.with_suffix(".pve-cluster").exists()
    return said


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("way_back", ["remove", "uninstall"])
def test_this_release_stays_if_its_last_changes_cannot_be_settled(host, way_back):
    strand_changes(host)
    host.replace_program("dd", "true")  # the disk passes its check, however busy it is
    assert "config.db lacks the last changes" in refusal_of(host, way_back)
    assert (host.state / "config.db-wal").exists()


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("way_back", ["remove", "upgrade 0.4.0", "uninstall"])
@pytest.mark.parametrize(
    ("program", "status", "reason"), [("dd", 1, "is full"), ("timeout", 124, "has not responded")]
)
def test_the_daemon_is_not_stopped_on_a_full_or_stalled_disk(
    host, way_back, program, status, reason
):
    host.replace_program(program, f"exit {status}")
    assert reason in refusal_of(host, way_back)
    assert [call for call in host.calls if {"stop", "restart"} & {*call.split()}] == []


@pytest.mark.needs("namespaces")
def test_a_stopped_daemon_is_not_downgraded_if_its_last_changes_cannot_be_settled(host):
    strand_changes(host)
    host.replace_program("systemctl", "echo inactive; exit 3")
    assert "config.db lacks the last changes" in refusal_of(host, "upgrade 0.9")
    assert (host.state / "config.db-wal").exists()


@pytest.mark.needs("namespaces")
def test_an_earlier_release_does_not_start_until_the_last_changes_are_settled(host):
    crash_after(host.state / "config.db", Create(b"a"), is_committed=True)
    (host.state / "config.db").rename(host.state / "away")
    host.replace_program("sleep", f"mv /{STATE}/away /{STATE}/config.db")
    script = 'cp "$@" "$0" && exec sh "$0/before-downgrade"'
    files = (PACKAGING / "before-downgrade", PACKAGING / "debian/last_changes.sh")
    assert "cannot start yet" in host.run_program("sh", "-c", script, "/usr/lib/pmxcfs", *files)
    assert not (host.state / "config.db-wal").exists()


@pytest.mark.needs("root", "fuse")
def test_an_upgrade_restarts_the_daemon_unless_the_new_one_refuses_the_database(
    host,
):
    restart = "deb-systemd-invoke restart pve-cluster.service"
    (host.state / "config.db").write_bytes(b"this is no database" * 500)
    said = host.run("postinst", "configure", "0.1")
    assert restart not in host.calls
    assert "the pre-flight check failed" in said
    (host.state / "config.db").unlink()
    host.run("postinst", "configure", "0.1")
    assert restart in host.calls
    assert "deb-systemd-helper enable pve-cluster.service" in host.calls


@pytest.mark.needs("namespaces")
@pytest.mark.parametrize("new", ["0.9", "0.11"])
def test_the_daemon_keeps_running_while_another_release_is_unpacked(host, new):
    host.pretend_to_have("0.10")
    crash_after(host.state / "config.db", Create(b"a"), is_committed=True)
    host.run("prerm", "upgrade", new)
    assert "deb-systemd-invoke stop pve-cluster.service" not in host.calls
    assert (host.state / "config.db-wal").exists()


def test_uninstall_keeps_only_a_modified_options_file(tmp_path):
    """The test uses this environment's packages, because building wheels takes minutes."""
    pip = tmp_path / "wheels/venv/bin/pip"
    pip.parent.mkdir(parents=True)
    packages = next(path for path in sys.path if path.endswith("site-packages"))
    line = f"import site; site.addsitedir({packages!r})"
    pip.write_text(
        f'#!/bin/sh\necho "{line}" >"$(echo "${{3%/bin/*}}"/lib/*/site-packages)/a.pth"\n'
    )
    pip.chmod(0o755)
    root = tmp_path / "root"
    environment = {
        "DESTDIR": str(root),
        "WHEELS": str(tmp_path / "wheels"),
        "PYTHON": sys.executable,
    }

    def files_after(action):
        subprocess.run(
            [PACKAGING / "install.sh", action],
            env=os.environ | environment,
            check=True,
            capture_output=True,
        )
        return {path.name for path in root.rglob("*") if not path.is_dir()}

    installed = {"pmxcfs", "pmxcfs-ctl", "pmxcfs.8", "pve-cluster.service", "60-pmxcfs"}
    assert installed <= files_after("install")
    daemon = next(root.rglob("lib/pmxcfs/bin/pmxcfs")).read_text()
    assert daemon.splitlines()[0].endswith("/bin/python -I")  # isolated from other Python modules
    assert files_after("uninstall") == set()
    files_after("install")
    options = root / "etc/default/pmxcfs"
    options.write_text('DAEMON_OPTS="--debug"\n')
    assert files_after("uninstall") == {options.name}


UNIT = """
DefaultDependencies=no
Wants=corosync.service rrdcached.service
After=network.target sys-fs-fuse-connections.mount time-sync.target rrdcached.service
Before=corosync.service cron.service shutdown.target
Conflicts=shutdown.target
RequiresMountsFor=/var/lib
After=var-lib-pve\\x2dcluster.mount
Type=notify
EnvironmentFile=-/etc/default/pmxcfs
Restart=on-failure
RestartPreventExitStatus=64 65
KillMode=mixed
TimeoutStopSec=10
LimitNOFILE=65536
LimitCORE=0
OOMScoreAdjust=-900
LimitRTPRIO=99
NoNewPrivileges=yes
PermissionsStartOnly=yes
NotifyAccess=all
RestrictNamespaces=mnt
SystemCallFilter=@system-service @mount sethostname
Alias=pmxcfs.service
"""
"""The unit's documented settings, whose effect only a real systemd could show."""


def test_unit_matches_the_manual():
    lines = (PACKAGING / "systemd/pve-cluster.service").read_text().splitlines()
    assert set(UNIT.split("\n")) <= {*lines, ""}
