"""What a move and a rollback change, and what they leave."""

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.tools.restore import guards
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.moving import plan_move
from pmxcfs.tools.restore.proposals.whole_tree import adapt_backup, keep_storage_keys
from tests.support.accident_model import corosync_conf
from tests.support.node_files import FILES
from tests.support.scenes.plans import applied, reasons, said_by, snapshot
from tests.unit.tools.reports import status

BEFORE = snapshot(FILES)
GUEST, UID = "nodes/a/lxc/100.conf", f"meta: uid={'a' * 20}\n"
DISK, SECOND = "rootfs: local:100/a.raw\n", "mp0: local:100/b.raw\n"


def moved(new, *, is_rename):
    plan = plan_move(BEFORE, "old", new, is_rename=is_rename)
    return applied(BEFORE, plan.changes)[0], said_by(plan)


def rolled_back(files, backup, **facts):
    present = snapshot({"corosync.conf": corosync_conf(["a", "b"]), **files})
    plan = plan_rollback(present, snapshot(backup), Observed("a", **facts))
    return applied(present, plan.changes)[0], plan


def test_a_rename_changes_the_name_only_where_it_means_the_node():
    files, _ = moved("new", is_rename=True)
    assert [path for path in files if "/old/" in path] == ["nodes/old/pve-ssl.pem"]
    for path, key in {
        "storage.cfg": "nodes ",
        "replication.cfg": "source ",
        "jobs.cfg": "node ",
        "vzdump.cron": "--node ",
        "ha/groups.cfg": "nodes ",
        "ha/rules.cfg": "nodes ",
        "mapping/pci.cfg": "node=",
    }.items():
        assert files[path] == FILES[path].replace(f"{key}old", f"{key}new")


def test_a_dead_node_keeps_its_hardware_and_the_guests_of_ha():
    files, said = moved("node2", is_rename=False)
    assert said.startswith("guests that move from old to node2: 100 and 101\n")
    assert files["replication.cfg"] == "local: 100-0\n\ttarget old\n\tsource node2\n"
    assert files["storage.cfg"] == FILES["storage.cfg"].replace("nodes old\n", "nodes old,node2\n")
    for text in (
        "100 will use the replica on node2",
        "HA recovers guest 102",
        "mapping/pci.cfg still names",
    ):
        assert text in said
    assert "100 cannot start until storage.cfg offers tank on node2" in said
    assert "guest 101 can run on node2" in said


@pytest.mark.parametrize(("new", "is_rename"), [("new", True), ("node2", False)])
def test_a_move_resumes_after_any_step(new, is_rename):
    changes = plan_move(BEFORE, "old", new, is_rename=is_rename).changes
    for done in range(len(changes) + 1):
        present = snapshot(*applied(BEFORE, changes[:done]))
        assert plan_move(present, "old", new, is_rename=is_rename).changes == changes[done:]


def test_disarmed_ha_only_admits_a_command_that_keeps_its_state(tmp_path):
    report = status(mountpoint=str(tmp_path), ha={"has_manager": True, "lock_ages_s": {}})
    state = tmp_path / "ha/manager_status"
    state.parent.mkdir()
    for text in ("", "[]", "{}", '{"disarm": {"state": "disarming"}}'):
        state.write_text(text)
        with pytest.raises(CommandError, match="HA is armed"):
            guards.refuse_active_ha(report, keeps_its_state=True)
    state.write_text('{"disarm": {"state": "disarmed"}}')
    guards.refuse_active_ha(report, keeps_its_state=True)
    with pytest.raises(CommandError, match=r"disarmed.*Stop its services"):
        guards.refuse_active_ha(report)


def test_a_rollback_after_a_move_takes_no_storage_or_replica_from_a_guest():
    present = moved("node2", is_rename=False)[0] | {"ha/groups.cfg": ""}
    files, plan = rolled_back(present, FILES | {"corosync.conf": corosync_conf(["old"])})
    assert all(files[path] == present[path] for path in ("storage.cfg", "replication.cfg"))
    for text in ("no longer be available to guest 101", "the backup's job does not fit"):
        assert text in said_by(plan)


def test_a_rollback_keeps_keys_and_leaves_guests_on_their_nodes_and_disks():
    staying = {
        "nodes/b/qemu-server/100.conf": "name: old\nscsi0: other:vm-100-disk-0\n",
        "nodes/old/pve-ssl.pem": "renewed",
        "cluster-id": "new",
    }
    present = staying | {"nodes/b/qemu-server/102.conf": "name: changed\n"}
    files, plan = rolled_back(present, FILES | {"cluster-id": "old"})
    assert staying.items() <= files.items()
    assert files["nodes/b/qemu-server/102.conf"] == "name: managed\n"
    assert "cluster-id" not in said_by(plan)


@pytest.mark.parametrize(
    ("present", "backup", "said"),
    [
        ({GUEST: DISK + SECOND}, {GUEST: DISK}, "asset_lost"),
        ({GUEST: "lock: migrate\n"}, {GUEST: "cores: 2\n"}, "locked"),
        ({GUEST: "cores: 2\n"}, {GUEST: "lock: create\n"}, "unfinished_in_backup"),
        ({"corosync.conf": ""}, {}, "conf_lost"),
        ({"notes/a": ""}, {"notes": ""}, "is_directory"),
        ({"authkey.pub": "2"}, {"authkey.pub": "1", "priv/authkey.key": "1"}, "other_half_renewed"),
    ],
)
def test_what_should_go_back_and_cannot_is_a_failure(present, backup, said):
    _, plan = rolled_back(present, backup)
    assert reasons(plan.failures) == {said}
    assert not any(isinstance(each.after, bytes) for each in plan.changes)


@pytest.mark.parametrize("text", [DISK, UID])
def test_a_renumbered_guest_does_not_return_beside_itself(text):
    files, plan = rolled_back({"nodes/a/lxc/200.conf": text}, {GUEST: text})
    assert (GUEST in files, "guest 200" in said_by(plan), len(plan.failures)) == (False, True, 1)


def test_a_guest_is_not_locked_by_a_backup_job_that_has_ended():
    files, _ = rolled_back({GUEST: "cores: 2\n"}, {GUEST: "cores: 1\nlock: backup\n"})
    assert files[GUEST] == "cores: 1\n"


@pytest.mark.parametrize(("is_same", "text"), [(True, "new"), (False, "old")])
def test_only_a_new_installation_gets_the_backups_id_and_keys(is_same, text):
    ids, paths = "virtual-guest/used-guest-ids", ("cluster-id", "pve-www.key")
    present = snapshot(dict.fromkeys(paths, "new") | {ids: "101\n"})
    backup = snapshot(dict.fromkeys(paths, "old") | {ids: "100\n"})
    files, _ = applied(backup, adapt_backup(present, backup, is_same_installation=is_same).changes)
    assert files == dict.fromkeys(paths, text) | {ids: "100-101\n"}


def test_a_newer_guest_keeps_what_its_job_its_network_and_ha_need():
    needed = {
        "jobs.cfg": "vzdump: job\n\tvmid 100\n\tstorage pbs\n\n",
        "storage.cfg": "pbs: pbs\n\n",
        "sdn/vnets.cfg": "vnet: lan\n\tzone home\n\n",
        "sdn/zones.cfg": "simple: home\n\n",
        "ha/resources.cfg": "ct: 100\n\tgroup web\n\n",
        "ha/groups.cfg": "group: web\n\n",
    }
    present = needed | {GUEST: "net0: bridge=lan\n", "storage.cfg": "pbs: pbs\n\ndir: spare\n"}
    assert present.items() <= rolled_back(present, dict.fromkeys(needed, ""))[0].items()


def test_new_credentials_stay_with_their_new_server():
    now, old = ({"storage.cfg": f"pbs: pbs\n\tserver {x}\n\tusername {x}\n"} for x in "ba")
    assert rolled_back(now, old)[0]["storage.cfg"] == now["storage.cfg"]


def test_a_newer_guest_stays_in_its_pool():
    files, _ = rolled_back(
        {GUEST: "", "user.cfg": "pool:p::100::\n"}, {"user.cfg": "pool:p:old:::\n"}
    )
    assert files["user.cfg"] == "pool:p:old:100::\n"


@pytest.mark.parametrize("nodes", ["a", "a,b", ""])
def test_a_moved_guest_is_named_if_its_new_node_lacks_its_vnet(nodes):
    files = {
        "sdn/zones.cfg": "simple: dmz\n" + (nodes and f"\tnodes {nodes}\n"),
        "sdn/vnets.cfg": "vnet: web\n\tzone dmz\n",
        GUEST: "net0: name=eth0,bridge=web\n",
    }
    said = said_by(plan_move(snapshot(files), "a", "b", is_rename=False))
    assert ("guest 100 cannot start until you add b to the SDN zone dmz" in said) == (nodes == "a")


def test_a_moved_guest_gets_its_snippets_and_the_base_of_its_storage():
    sections = ("iscsi: san", "lvm: vg\n\tbase san:0\n\tshared 1", "nfs: snip")
    storages = "".join(f"{each}\n\tnodes a\n\n" for each in sections)
    guest = "rootfs: vg:1\nhookscript: snip:snippets/hook\n"
    present = snapshot({"storage.cfg": storages, GUEST: guest})
    files, _ = applied(present, plan_move(present, "a", "b", is_rename=False).changes)
    assert files["storage.cfg"] == storages.replace("nodes a", "nodes a,b")


def test_a_new_installation_loses_no_key_that_the_backup_lacks():
    keys = {"priv/storage/pbs.enc": "new", "priv/vendor.key": "new"}
    present = snapshot(keys | {"nodes/a/pve-ssl.pem": "from another root"})
    plan = adapt_backup(present, snapshot({}), is_same_installation=False)
    assert applied(snapshot({}), plan.changes)[0] == keys


def test_the_revert_of_a_host_keeps_the_keys_of_its_storages():
    keys = {"priv/storage/pbs.enc": "new", "priv/storage/pbs.pw": "new"}
    kept = snapshot({"priv/storage/pbs.pw": "old"})
    plan = keep_storage_keys(snapshot(keys), kept, is_same_installation=True)
    assert applied(kept, plan.changes)[0] == keys


@pytest.mark.parametrize("disk", [DISK, "rootfs: old:1\n", f"{DISK}scsi9: /dev/sdb\n"])
@pytest.mark.parametrize("takes_all", [False, True])
def test_a_guest_with_only_local_disks_moves_on_request(disk, takes_all):
    present = snapshot({GUEST: disk, "storage.cfg": "esxi: old\n"})
    plan = plan_move(present, "a", "b", is_rename=False, takes_all=takes_all)
    assert bool(plan.changes) == takes_all
    assert ("b has no replica" if takes_all else "can only run on a") in said_by(plan)


def test_a_lost_guest_returns_to_the_node_that_ha_has_recorded():
    state = '{"service_status": {"ct:100": {"node": "b", "state": "started"}}}'
    assert "nodes/b/lxc/100.conf" in rolled_back({"ha/manager_status": state}, {GUEST: DISK})[0]


def test_a_reused_vmid_does_not_inherit_an_ha_entry():
    backup = {GUEST: UID, "ha/resources.cfg": "ct: 100\n"}
    assert rolled_back({GUEST: f"meta: uid={'b' * 20}\n"}, backup)[0].keys() == {
        GUEST,
        "corosync.conf",
    }


def test_a_guest_does_not_get_back_a_disk_that_it_has_given_away():
    files, plan = rolled_back({GUEST: "", "nodes/a/lxc/200.conf": DISK}, {GUEST: DISK})
    assert (files[GUEST], reasons(plan.failures)) == ("", {"duplicate_volume"})


def test_a_rename_drops_the_state_of_ha_and_overwrites_no_file():
    files = {"nodes/a/config": "old", "nodes/b/config": "new"}
    present = snapshot(files | {"nodes/a/lrm_status": "", "ha/manager_status": '{"a": 1}'})
    assert applied(present, plan_move(present, "a", "b", is_rename=True).changes)[0] == files


def test_a_disk_that_replication_skips_is_named():
    files = {
        GUEST: f"{DISK}mp0: local:b,replicate=0\n",
        "replication.cfg": "local: 100-0\n\ttarget b\n",
    }
    said = said_by(plan_move(snapshot(files), "a", "b", is_rename=False))
    assert "b has no replica: 100 (mp0)\n" in said


@pytest.mark.parametrize(("nodes", "renamed"), [("a:2,b:1", "b:2"), ("c,b:3,a", "c,b:3")])
def test_a_rename_keeps_the_higher_priority_if_a_rule_has_both_names(nodes, renamed):
    rule = "node-affinity: r\n\tnodes {}\n".format
    present = snapshot({"ha/rules.cfg": rule(nodes)})
    files, _ = applied(present, plan_move(present, "a", "b", is_rename=True).changes)
    assert files["ha/rules.cfg"] == rule(renamed)


def test_a_job_is_not_turned_around_while_its_lost_guest_runs_on_an_unknown_node():
    job = "local: 100-0\n\ttarget {}\n\tsource {}\n".format
    present = snapshot({"replication.cfg": job("b", "c")})
    backup = snapshot({"replication.cfg": job("c", "b"), "nodes/b/lxc/100.conf": "memory: 1\n"})
    plan = plan_rollback(present, backup, Observed("a", running={100}))
    assert b"replication.cfg" not in {each.path for each in plan.changes}


@pytest.mark.parametrize("is_same", [True, False])
def test_a_host_that_has_removed_the_journal_of_a_key_rotation_does_not_get_it_back(is_same):
    backup = snapshot({"priv/cephx-key-migration.json": "started"})
    plan = adapt_backup(snapshot({}), backup, is_same_installation=is_same)
    assert bool(applied(backup, plan.changes)[0]) != is_same
