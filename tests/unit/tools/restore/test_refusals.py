"""Each refusal of restore and move-node fires through the command line, and changes nothing.

A directory stands in for the mount, and the test sets what the host would observe.
"""

import json
import sys
from dataclasses import dataclass, field, replace
from importlib import import_module

import pytest
from typer.testing import CliRunner

from pmxcfs.core.errors import CommandError
from pmxcfs.core.storage.database import write_database
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.ctl import app
from pmxcfs.tools.offline.guests import add
from pmxcfs.tools.offline.import_extract import extract
from pmxcfs.tools.timeline.lookup import PastVersion
from tests.support.accident_model import corosync_conf
from tests.unit.tools.reports import member, status

CONF = corosync_conf(["node1", "node2", "node3"])
OWN, OTHER = "nodes/node1/lxc/100.conf", "nodes/node3/lxc/300.conf"
FILES = {"corosync.conf": CONF, OWN: "rootfs: a:1\n", OTHER: "", "nodes/old/lxc/400.conf": ""}
INTACT = {OWN: "rootfs: local:100/a.raw\n", OTHER: "rootfs: local:300/a.raw\n"}
HA = {"ha": {"has_manager": True, "lock_ages_s": {"node3": 70}}}
ALONE = {"members": [member(1)]}
NEW = {"corosync.conf": ""}

DEAD, RENAME = "move-node --dead node3 node1", "move-node --rename old node1"
WHOLE, LAST, REJOIN = (f"restore BACKUP --{x}" for x in ("whole-cluster", "last-node", "rejoin"))
NAMED = "restore BACKUP vzdump.conf"


@dataclass
class Host:
    """How node1 and its backup differ from those with which every command works."""

    status: dict = field(default_factory=dict)
    files: dict = field(default_factory=dict)
    backup: dict = field(default_factory=dict)
    running: tuple = ()
    answering: tuple = ()
    pinging: tuple = ()
    conf: str = CONF
    address: str = "10.97.0.1"
    peer_runs_corosync: bool = False
    has_routes: bool = True
    has_corosync: bool = True
    restarts: bool = False
    lacks: tuple = ()
    at_the_prompt: dict = field(default_factory=dict)


class ServiceStoppedError(Exception):
    """A restore has passed all its guards."""


def write_tree(files, database):
    memdb = Memdb(Tree.new(), 0)
    for path, text in files.items():
        if text is not None:
            add(memdb, path.encode(), text.encode(), 0)
    database.unlink(missing_ok=True)
    write_database(database, memdb.tree.entries())
    return memdb.tree


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that gives a command's output, its error, and whether it changed files."""
    mount, database, conf = tmp_path / "pve", tmp_path / "config.db", tmp_path / "corosync.conf"
    import_module("pmxcfs.tools.restore.file_restore")

    def contents():
        return {path: path.read_bytes() for path in mount.rglob("*") if path.is_file()}

    def stop(*_):
        raise ServiceStoppedError

    def run(line, host):
        host = replace(host)

        def answer(question):
            print(question)
            vars(host).update(host.at_the_prompt)
            write_tree(FILES | host.files, database)
            return True

        members = [member(1), member(2), member(3, in_ring=False)]
        usual = {"mountpoint": str(mount), "members": members[:1] if "last" in line else members}
        usual["database"] = status()["database"] | {"path": str(database)}
        stand_ins = {
            "status_of": lambda _: status(**usual | host.status),
            "host_name": lambda: "node1",
            "guests_running_here": lambda: {*host.running},
            "has_address": lambda address: address == host.address,
            "ping_senders": lambda *_: {*host.pinging},
            "may_run_corosync": lambda *_: host.peer_runs_corosync,
            "missing_on_host": lambda *_, **__: host.lacks,
            "answers": lambda address: address in host.answering,
            "has_certificate_from": lambda authority, _: authority == b"ours",
            "has_route": lambda address: host.has_routes or address == host.address,
            "own_address": lambda: host.address,
            "versions_of_nodes": lambda: {1: 1},
            "ask_yes_no": answer,
            "systemctl": (lambda *_: None) if host.restarts else stop,
            "require_root": lambda: None,
            "run_tool": lambda *_: "",
            **{name: tmp_path / name for name in ("HOSTS", "WATCHDOG_ARMED")},
            "MOUNTPOINT": mount,
            "STATE_DIR": tmp_path,
            "DATABASE": database,
            "CONF": conf,
        }
        for module in [each for name, each in sys.modules.items() if name.startswith("pmxcfs.")]:
            for name in stand_ins.keys() & vars(module).keys():
                monkeypatch.setattr(module, name, stand_ins[name])
        monkeypatch.setattr("pmxcfs.tools.system.host.KEY", tmp_path / "authkey")
        monkeypatch.setattr("pmxcfs.tools.system.host.conf_text", conf.read_text)
        monkeypatch.setattr("signal.signal", lambda *_: None)
        monkeypatch.setattr(
            "shutil.which", lambda x, **_: (x == "corosync" and host.has_corosync) or None
        )
        monkeypatch.chdir(tmp_path)
        conf.write_text(host.conf)
        list(extract(write_tree(FILES | host.files, database), b"", mount))
        write_tree(FILES | {"vzdump.conf": "old"} | host.backup, tmp_path / "BACKUP")
        before, result = contents(), CliRunner().invoke(app, line.split())
        if not isinstance(result.exception, CommandError | ServiceStoppedError | None):
            raise result.exception
        has_changed = contents() != before or isinstance(result.exception, ServiceStoppedError)
        return result.output, str(result.exception or ""), has_changed

    return run


def new_host(name, key="another"):
    """A host without a cluster, and the backup of one, which has no /etc/hosts."""
    backup = NEW | dict.fromkeys([OWN, OTHER, "nodes/old/lxc/400.conf"])
    backup |= {f"nodes/{name}/lxc/100.conf": FILES[OWN], "pve-www.key": "ours"}
    return Host(ALONE, NEW | {"pve-www.key": key}, backup, conf="")


MOVED_AWAY = {"address": "10.97.0.9", "has_routes": False, "conf": ""}
NODE2, NODE3 = ("10.97.0.2",), ("10.97.0.3",)
REFUSALS = [
    ("move-node --dead node2 node1", Host(), "node2 is online"),
    ("move-node --dead node3 typo", Host(), "not an online node"),
    ("move-node --dead typo node1", Host(), "misspelt"),
    ("move-node --dead node3 node2", Host(running=(300,)), "guest 300 runs on this host"),
    ("move-node --rename node3 node1", Host(), "still lists"),
    ("move-node --rename old node2", Host(), "node2 is another node"),
    ("move-node --rename old new", Host(), "Give the host the name new"),
    (RENAME, Host(HA), "HA is armed"),
    (DEAD, Host(HA), "holds its HA lock"),
    (DEAD, Host({"writable": False}), "/etc/pve is read-only"),
    (DEAD, Host({"mode": "standalone", "host_has_corosync_conf": True}), "standalone"),
    (DEAD, Host(ALONE), "node3 may be online"),
    (f"{DEAD} --yes", Host(answering=NODE3), "node3 answers"),
    (f"{DEAD} --yes", Host(has_routes=False), "no route to node3"),
    (f"{LAST} --yes", Host(has_routes=False), "no route to node2"),
    ("move-node --dead old node1 --yes", Host(), "knows no address of old"),
    ("restore BACKUP --yes", new_host("node1"), "knows no address of node1"),
    ("restore BACKUP --yes", new_host("old"), "knows no address of old"),
    (f"{LAST} --yes", Host(files=NEW, **MOVED_AWAY), "no route to node1"),
    (DEAD, Host(at_the_prompt={"answering": NODE3}), "node3 answers"),
    (DEAD, Host(at_the_prompt={"has_routes": False}), "since the plan"),
    (WHOLE, Host(HA), "HA is armed"),
    (WHOLE, Host(at_the_prompt={"status": HA}), "HA is armed"),
    (WHOLE, Host({"writable": False}), "/etc/pve is read-only"),
    (WHOLE, Host(backup=NEW), "not of this host's cluster"),
    (WHOLE, Host(backup={"corosync.conf": CONF.replace("id: ", "id: 1")}), "not of this host's"),
    (WHOLE, Host(files={"cluster-id": "a"}, backup={"cluster-id": "b"}), "another cluster-id"),
    (WHOLE, Host(running=(300,), backup={OTHER: "cores: 2\n"}), "guest 300 runs on this host"),
    ("restore BACKUP vzdmp.conf", Host(), "Did you mean vzdump.conf?"),
    ("restore BACKUP /etc/hosts", Host(), "extract --host-files BACKUP DIR /etc/hosts"),
    ("restore 100", Host(), "restore latest 100"),
    ("restore BACKUP vzdump.conf 999", Host(), "has no guest 999"),
    ("restore BACKUP pve", Host(HA), "HA is armed"),
    (NAMED, Host({"writable": False}), "/etc/pve is read-only"),
    (NAMED, Host(files={"cluster-id": "a"}, backup={"cluster-id": "b"}), "another cluster-id"),
    (NAMED, Host(files=NEW, conf=""), "not of this installation"),
    (WHOLE, Host(files=NEW, conf=""), "restore all of it: pmxcfs-ctl restore BACKUP"),
    (NAMED, Host({}, NEW | {"pve-www.key": "a"}, NEW | {"pve-www.key": "b"}, conf=""), "another"),
    ("restore corosync.conf", Host(), "corosync.conf"),
    ("restore BACKUP", Host(backup={"lxc/5.conf": ""}), "cannot be restored"),
    ("restore BACKUP", Host(), "Add the option that applies"),
    ("restore BACKUP", Host(HA), "HA is armed"),
    (f"{LAST} --yes", Host(has_corosync=False), "corosync is not installed"),
    (LAST, Host(backup={"corosync.conf": "totem {\n}\n"}), "does not list node1"),
    (LAST, Host(HA), "HA is armed"),
    (LAST, Host(at_the_prompt={"status": HA}), "HA is armed"),
    (LAST, Host({"members": [member(1), member(2)]}, answering=NODE2), "not the last node"),
    (f"{LAST} --node typo", Host(), "which of them this host replaces"),
    (f"{LAST} --address 10.97.0.9", Host(), "no interface"),
    (LAST, Host(lacks=("a library",)), "corosync would not start"),
    (LAST, Host(backup={"corosync.conf": CONF.replace("n: 2", "n: 9")}), "would not start"),
    (f"{LAST} --yes", Host(answering=NODE2), "join it"),
    (
        f"{LAST} --reinstalled node2",
        Host(answering=NODE2, backup={"pve-root-ca.pem": "ours"}),
        "its certificate belongs",
    ),
    (LAST, Host(at_the_prompt={"answering": NODE2}), "an answer from node2"),
    (LAST, Host(at_the_prompt={"files": {"notes": "new"}}), "since the plan"),
    (f"{LAST} --reinstalled node2", Host(answering=NODE2, peer_runs_corosync=True), "join it"),
    (f"{LAST} --reinstalled node2", Host(pinging=NODE2), "corosync still runs"),
    (f"{LAST} --dry-run", Host(running=(300,)), "would not belong"),
    (LAST, Host(running=(100,), files={OWN: "rootfs: b:1\n"}), "use the old disk rootfs (a:1)"),
    (REJOIN, Host(backup=NEW), "omit --rejoin"),
    (REJOIN, Host(address="10.97.0.9"), "the addresses of the dead node"),
    (REJOIN, Host(), "needs no restore"),
    (REJOIN, Host(files=NEW), "no packet of the other nodes"),
    (REJOIN, Host(files=NEW, pinging=("10.97.0.4",)), "nodes that the backup lacks"),
    (f"{REJOIN} --dry-run", Host(files=NEW, pinging=NODE2, running=(100,)), "would not belong"),
]


@pytest.mark.parametrize(("line", "host", "said"), REFUSALS)
def test_an_unsafe_command_is_refused(run, line, host, said):
    _, error, has_changed = run(line, host)
    assert said in error
    assert not has_changed


@pytest.mark.parametrize(
    ("line", "host", "said"),
    [
        (DEAD, Host(has_routes=False), "not checked: whether node3 is off"),
        ("move-node --dead old node1", Host(), "not checked: whether old is off"),
        (RENAME, Host(), "not checked: whether old was this host"),
        (
            WHOLE,
            Host(files=INTACT, backup=INTACT),
            "not checked: whether the backup is of this cluster",
        ),
        (NAMED, Host(HA), "not checked: whether the backup is of this cluster"),
        (LAST, Host(backup={"nodes/node1/lxc/101.conf": "rootfs: local:1"}), "disks of guest 101"),
        (LAST, Host(has_routes=False), "not checked: whether node2 is off"),
        (LAST, Host(has_routes=False), "The backup's node2 and node3 must be off"),
        ("restore BACKUP", new_host("node1"), "The backup's node1 must be off"),
        (f"{RENAME} --yes", Host(), "not checked: whether old was this host"),
        (f"{LAST} --reinstalled node2", Host(answering=NODE2), "not checked: whether node2 ("),
        (REJOIN, Host(files=NEW, pinging=NODE2), "the backup's /etc/pve is not used"),
    ],
)
def test_a_command_that_may_run_says_what_it_has_not_checked(run, line, host, said):
    output, error, has_changed = run(line, host)
    assert said in output
    assert (error, has_changed) == ("", True)


@pytest.mark.parametrize("name", ["node1", "old"])
def test_the_host_that_has_made_the_backup_need_not_confirm_that_it_is_off(run, name):
    output, error, has_changed = run("restore BACKUP --yes", new_host(name, key="ours"))
    assert (f"whether {name} is off" in output, error, has_changed) == (False, "", True)


STUCK = {
    "ha/resources.cfg": "ct: 300\n",
    "ha/manager_status": '{"service_status": {"ct:300": {"node": "node3", "state": "error"}}}',
}


@pytest.mark.parametrize(("line", "files"), [(WHOLE, {OWN: "lock: migrate\n"}), (DEAD, STUCK)])
def test_a_command_that_leaves_a_guest_behind_claims_no_success(run, line, files):
    output, error, _ = run(line, Host(files=files))
    assert "is not complete" in error
    assert not any(claim in output for claim in ("is restored", "has taken over"))


def test_the_last_lines_are_the_commands_that_would_do_more(run):
    files = {OWN: "cores: 8\nrootfs: a:1\nmp0: a:2\n", "ceph.conf": "typo"}
    host = Host(files=files, backup={"ceph.conf": "old"})
    commands = ["pmxcfs-ctl restore --only cores BACKUP 100", "pmxcfs-ctl restore BACKUP ceph.conf"]
    result = json.loads(run(f"{WHOLE} --json", host)[0].splitlines()[-1])
    assert result["error"]["sentence"].split("\n  ")[-3:] == ["To do more:", *commands]
    assert result["next"] == commands


@pytest.mark.parametrize("what", ["", "100", "--only cores 100"])
def test_a_saved_file_serves_as_the_backup(run, tmp_path, what):
    (tmp_path / "100.conf.bak").write_text("cores: 2\nrootfs: a:1\n")
    assert run(f"restore 100.conf.bak {what}", Host())[1:] == ("", True)
    assert (tmp_path / "pve" / OWN).read_text() == "cores: 2\nrootfs: a:1\n"


@pytest.mark.parametrize("name", ["notes.cfg", "storage.cfg"])
def test_only_a_copy_in_the_mount_serves_as_a_backup(run, name):
    host = Host(files={name: "dir: a\n\tpath /a\n"})
    _, error, has_changed = run(f"restore pve/{name} storage.cfg", host)
    assert ("is not a backup" in error, has_changed) == (name == "storage.cfg", name == "notes.cfg")


def test_json_has_the_decisions_as_records(run):
    host = Host(files={OWN: "cores: 8\nrootfs: a:1\n"})
    output = run("restore BACKUP 100 --dry-run --json", host)[0]
    assert {
        "kind": "effect",
        "subject": {"guest": 100},
        "reason": "guest_changes",
        "details": ["cores"],
        "facts": {},
    } in json.loads(output.splitlines()[-1])["decisions"]


def test_an_exact_restore_spares_the_disks_of_a_running_guest(run, monkeypatch):
    monkeypatch.setattr("pmxcfs.tools.system.proxmox._runs_here", lambda _: True)
    _, error, has_changed = run("restore BACKUP 100 --exact", Host(files={OWN: "rootfs: b:1\n"}))
    assert ("guest 100 is running" in error, has_changed) == (True, False)


def test_a_file_in_another_directory_is_suggested(run):
    _, error, _ = run("restore BACKUP cluster.fw", Host(backup={"firewall/cluster.fw": ""}))
    assert "Did you mean firewall/cluster.fw?" in error


@pytest.mark.parametrize("is_replicated", [False, True])
def test_a_move_only_prints_a_revert_that_works(run, is_replicated):
    files = {"replication.cfg": "local: 300-0\n\ttarget node1\n" * is_replicated}
    assert ("restore --revert" in run(DEAD, Host(files=files))[0]) != is_replicated


def test_the_last_line_names_a_newer_file_in_a_restored_directory(run):
    host = Host(files={"firewall/cluster.fw": ""}, backup={"firewall/100.fw": ""})
    assert "lacks firewall/cluster.fw" in run("restore BACKUP firewall", host)[0].splitlines()[-1]


def test_a_host_whose_mount_does_not_show_the_backup_is_not_called_restored(run):
    output, error, _ = run(LAST, Host(restarts=True))
    assert "is not the backup's" in error
    assert "is restored" not in output


def test_a_disk_error_after_the_stop_says_that_the_service_is_down(run, monkeypatch):
    def fail(*_):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("pmxcfs.tools.offline.snapshots.restore", fail)
    output, error, _ = run(LAST, Host(restarts=True))
    assert "pve-cluster is stopped: remove the cause" in error
    assert "is restored" not in output


def test_a_node_that_connects_while_the_database_is_built_is_noticed(run, monkeypatch):
    host, members = Host(), [member(1), member(2)]
    build = "pmxcfs.tools.offline.snapshots.build"
    monkeypatch.setattr(build, lambda *_: host.status.update(members=members))
    assert "not the last node" in run(LAST, host)[1]


MOVED = [[OWN, FILES[OWN], FILES[OWN], "nodes/node3/lxc/100.conf"]]
MEMBER = {"corosync.conf": CONF}


@pytest.mark.parametrize(
    ("kept", "changes", "host", "said"),
    [
        ({}, MOVED, Host(HA, {"ha/resources.cfg": "ct: 100\n"}), "HA is armed"),
        ({}, MOVED, Host({"mode": "local", "host_has_corosync_conf": True}), "running standalone"),
        ({}, MOVED, Host(files={OWN: "edited"}), "changed again"),
        ({}, None, Host(HA), "HA is armed"),
        ({}, None, Host(), "could become read-only"),
        ({}, None, Host(conf="", running=(100,)), "would not belong"),
        ({OTHER: ""}, None, Host(), "in a cluster now"),
        (MEMBER, None, Host(), "in a cluster now"),
        (MEMBER, None, Host(conf="", answering=NODE2), "an answer from node2"),
        (MEMBER, None, Host(conf="", at_the_prompt={"answering": NODE2}), "an answer from node2"),
    ],
)
def test_an_unsafe_revert_is_refused(run, tmp_path, kept, changes, host, said):
    (place := tmp_path / "BACK").mkdir()
    write_tree({"notes": "old", **kept}, place / "config.db")
    record = {"format": 1, "node": "node1", "changes": changes}
    (place / "way-back.json").write_text(json.dumps(record))
    _, error, has_changed = run("restore --revert BACK", host)
    assert said in error
    assert not has_changed


@pytest.mark.parametrize("changes", [[[OWN, "", FILES[OWN], None]], None], ids=["files", "host"])
def test_a_revert_to_a_damaged_state_claims_no_success(run, tmp_path, monkeypatch, changes):
    intact = {100: [PastVersion(OWN.encode(), b"rootfs: local:100/a.raw\n", 0)]}
    monkeypatch.setattr("pmxcfs.tools.timeline.lookup.versions_of", lambda _: intact)
    monkeypatch.setattr("pmxcfs.tools.restore.procedure.replace_host", lambda *_: [])
    (place := tmp_path / "BACK").mkdir()
    write_tree({OWN: ""}, place / "config.db")
    record = {"format": 1, "node": "node1", "changes": changes}
    (place / "way-back.json").write_text(json.dumps(record))
    output, error, _ = run("restore --revert BACK", Host(files=NEW, conf=""))
    assert "the configuration of guest 100 is empty" in output
    assert "is not complete" in error


def test_a_revert_to_a_cluster_that_cannot_be_probed_needs_an_answer(run, tmp_path):
    (place := tmp_path / "BACK").mkdir()
    write_tree(MEMBER, place / "config.db")
    (place / "way-back.json").write_text('{"format": 1, "node": "node1", "changes": null}')
    _, error, has_changed = run("restore --revert BACK --yes", Host(conf="", has_routes=False))
    assert ("no route to node2" in error, has_changed) == (True, False)


def test_a_restore_is_refused_if_the_c_daemon_would_not_start(run, monkeypatch):
    monkeypatch.setattr("pmxcfs.tools.system.c_daemon.process.is_in_use", lambda *_: True)
    monkeypatch.setattr("pmxcfs.tools.restore.guards.c_host_problems", lambda _: ["no address"])
    _, error, has_changed = run(LAST, Host())
    assert "would not start" in error
    assert not has_changed
