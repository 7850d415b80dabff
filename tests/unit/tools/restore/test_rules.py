"""What is not understood stays until it is named, and no substitute is worse than the original."""

import json
import shlex

import pytest

from pmxcfs.core.pve.answers import Complaint
from tests.support.scenes.plans import reasons, said_by
from tests.unit.tools.restore.scene import (
    DISK,
    STORAGES,
    VM,
    advised,
    another_vm,
    past,
    restored,
    vm,
)

SECOND = "tank:vm-100-disk-1"
ROOT = "user:root@pam:1:0::::::\n"
ANN = "user:ann@pve:1:0::::::\n"
SAN = "vendor: san\n\tportal a\n\ttoken old\n\tcontent images\n\n"
FIREWALL = "[OPTIONS]\nenable: 1\n\n[RULES]\nIN DROP -source 192.0.2.1\n"


def only_next(plan, files, backup, **facts):
    """Run the one advised restore, which must succeed."""
    [command] = advised(plan)
    files, plan = restored(files, backup, *shlex.split(command)[2:], **facts)
    assert plan.failures == []
    return files


@pytest.mark.parametrize("names", [(), ("firewall", "nodes/pve", "storage.cfg", "mapping")])
@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("firewall/cluster.fw", "[OPTIONS]\nenable: 0\n", FIREWALL),
        ("firewall/100.fw", "[OPTIONS]\n", FIREWALL),
        ("nodes/pve/host.fw", "[OPTIONS]\n", FIREWALL),
        ("nodes/pve/config", "wakeonlan: a\n", "wakeonlan: b\n"),
        ("mapping/usb.cfg", "stick\n\tmap id=1:1,node=pve\n", "stick\n\tmap id=2:2,node=pve\n"),
        ("storage.cfg", SAN, SAN.replace("old", "new")),
        (
            "storage.cfg",
            "lvm: vg\n\tvgname a\n",
            "lvm: vg\n\tvgname a\n\tsnapshot-as-volume-chain 1\n",
        ),
    ],
)
def test_a_readable_unit_that_is_not_understood_only_goes_back_by_name(path, old, new, names):
    others = {VM: vm(), "firewall/notes": "", "mapping/notes": ""}
    backup = others | {path: old}
    files, plan = restored(others | {path: new}, backup, *names)
    assert (plan.changes, reasons(plan.failures)) == ([], {"not_understood"})
    assert only_next(plan, files, backup)[path] == old


def test_the_understood_keys_of_a_storage_go_back_unasked():
    present = {"storage.cfg": SAN.replace("images", "rootdir\n\tdisable 1")}
    files, plan = restored(present, {"storage.cfg": SAN})
    assert (files["storage.cfg"], plan.failures) == (SAN, [])


@pytest.mark.parametrize("token", ["old", "new"])
@pytest.mark.parametrize(("right", "typo"), [("vendor:", "vendor"), ("portal", "protal")])
def test_the_repair_of_a_damaged_storage_brings_no_old_key_back(right, typo, token):
    def read(files):
        return {path: [Complaint(2, "unknown")] * (b"protal" in x) for path, x in files.items()}

    damaged = SAN.replace(right, typo).replace("old", token)
    files, _ = restored({"storage.cfg": damaged}, {"storage.cfg": SAN}, read=read)
    assert files["storage.cfg"] == (SAN if token == "old" else damaged)


def test_a_mistyped_header_is_repaired_after_a_second_empty_line():
    damaged = STORAGES.replace("\n\nlvmthin:", "\n\n\nlvmthin")
    files, plan = restored({"storage.cfg": damaged}, {})
    assert (files["storage.cfg"], plan.failures) == (STORAGES, [])


def test_a_saved_copy_with_a_mistyped_header_is_no_success():
    saved = {"storage.cfg": STORAGES.replace("lvmthin:", "lvmthin")}
    _, plan = restored({}, saved, "storage.cfg", is_single_file=True)
    assert (plan.changes, reasons(plan.failures)) == ([], {"copy_unreadable"})


def test_a_lost_firewall_gets_its_last_revision_and_not_the_backups():
    path = "firewall/cluster.fw"
    facts = {"files": {path.encode(): past(path, FIREWALL)}}
    files, plan = restored({}, {path: "[OPTIONS]\nenable: 0\n"}, **facts)
    assert (files[path], plan.failures) == (FIREWALL, [])


@pytest.mark.parametrize("present", ["", None], ids=["empty", "then removed"])
def test_an_only_entry_that_was_deleted_does_not_return_unasked(present):
    path = "ha/groups.cfg"
    history = {path.encode(): past(path, "group: new\n\tnodes pve\n", was_emptied=True)}
    _, plan = restored({path: present}, {path: ""}, files=history)
    assert reasons(plan.failures) == {"may_be_deleted"}
    assert not any(change.after for change in plan.changes)


def test_an_unknown_file_that_was_removed_before_its_directory_stays_away():
    removals = {"vendor/agent.cfg": 3, "vendor/other.cfg": 7}
    history = {x.encode(): past(x, "a", changed=removals[x]) for x in removals}
    files, _ = restored({}, dict.fromkeys(removals, "a"), files=history)
    assert files.keys() & removals == {"vendor/other.cfg"}


def test_an_unknown_file_only_returns_by_name_or_with_its_directory():
    backup = {"vendor/agent.cfg": "a", "vendor/other.cfg": "b"}
    assert restored({}, backup)[0].items() >= backup.items()
    files, plan = restored({"vendor/other.cfg": "b"}, backup)
    assert plan.changes == []
    assert only_next(plan, files, backup).items() >= backup.items()


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("user.cfg", f"{ANN}{ROOT}acl:1:/:ann@pve:Administrator:\n"),
        ("priv/authorized_keys", "ssh-ed25519 AAAAC3Nz ann\n"),
        ("priv/shadow.cfg", "ann:$5$old:\n"),
    ],
)
def test_without_a_history_lost_logins_only_return_by_name(path, text):
    others = {"user.cfg": ANN + ROOT, "priv/notes": ""}
    backup = others | {path: text}
    files, plan = restored(others | {path: None}, backup)
    assert (plan.changes, reasons(plan.failures)) == ([], {"access_unknown"})
    assert only_next(plan, files, backup)[path] == text


def test_newer_used_ids_are_not_mentioned_and_no_id_is_forgotten():
    path = "virtual-guest/used-guest-ids"
    assert restored({path: "100-105\n"}, {path: "100\n"})[1].decisions == []
    assert restored({path: "105\n"}, {path: "100\n"})[0][path] == "100\n105\n"


def after_two_accidents(path, intact, remnant):
    earlier = past(path, intact, saved=3, changed=5, action=5)
    return past(path, remnant, saved=5, action=7, earlier=(earlier,))


@pytest.mark.parametrize("remnant", ["onboot: 1\n", vm(), vm()[:-9]])
@pytest.mark.parametrize("backup", [{VM: vm()}, {}], ids=["in the backup", "newer"])
def test_a_guest_does_not_return_as_the_remnant_of_an_accident(remnant, backup):
    history = {100: after_two_accidents(VM, vm(virtio0=SECOND), remnant)}
    files, plan = restored({}, backup, guests=history, volumes=[DISK, SECOND])
    assert (VM in files, advised(plan)) == (False, [f"undo --before 5 /etc/pve/{VM}"])
    assert "last_is_remnant" in reasons(plan.failures)


def test_the_backup_is_compared_with_the_revision_before_the_remnant():
    history = {100: after_two_accidents(VM, vm(memory=9), "onboot: 1\n")}
    files, plan = restored({}, {VM: vm()}, "100", guests=history, volumes=[DISK])
    assert (files[VM], plan.failures) == (vm(), [])
    assert advised(plan) == [f"undo --before 5 /etc/pve/{VM}"]


def test_a_disk_that_was_switched_to_a_copy_does_not_return_from_the_backup():
    history = {100: after_two_accidents(VM, vm(scsi0=SECOND), "onboot: 1\n")}
    files, plan = restored({}, {VM: vm()}, "100", guests=history, volumes=[DISK, SECOND])
    assert (VM in files, advised(plan)) == (False, [f"undo --before 5 /etc/pve/{VM}"])


LUN = "tank:0.0.1.scsi-36001"


@pytest.mark.parametrize("disk", [LUN, "/dev/disk/by-id/ata-1", "thin:vm-100-disk-7"])
def test_a_lost_guest_keeps_the_device_or_offline_volume_to_which_its_disk_was_switched(disk):
    facts = {"guests": {100: past(VM, vm(scsi0=disk))}, "offline": ["thin"]}
    files, plan = restored({}, {VM: vm()}, "100", volumes=[DISK, LUN], **facts)
    assert (files[VM], plan.failures) == (vm(scsi0=disk), [])


@pytest.mark.parametrize("present", [None, "onboot: 1\n"], ids=["lost", "overwritten"])
@pytest.mark.parametrize("added", [{"sata0": LUN}, {"sections": "\n[new]\nsnaptime: 5\n"}])
def test_the_backup_does_not_drop_what_a_guest_got_after_its_disk_was_removed(present, added):
    history = {100: past(VM, vm(scsi0=None, **added))}
    files, plan = restored({VM: present}, {VM: vm()}, guests=history, volumes=[DISK, LUN])
    assert (files.get(VM), "newer_parts_lost" in reasons(plan.failures)) == (present, True)


def test_a_pending_change_that_was_cut_off_with_a_setting_returns():
    whole = vm(tags="a", sections="\n[PENDING]\ncores: 2\n")
    files, plan = restored({VM: vm()}, {VM: whole}, guests={100: past(VM, whole)}, volumes=[DISK])
    assert (files[VM], plan.failures) == (whole, [])


def test_a_pending_change_that_may_have_been_reverted_is_left_to_undo():
    whole = vm(sections="\n[PENDING]\ncores: 2\n")
    _, plan = restored({VM: vm()}, {VM: whole}, guests={100: past(VM, whole)}, volumes=[DISK])
    assert (plan.changes, advised(plan)) == ([], [f"undo --before 7 --force /etc/pve/{VM}"])


def test_a_switch_to_a_copy_that_was_later_deleted_is_no_accident():
    texts = [vm(sata0=SECOND), vm(sata0="tank:vm-100-disk-2"), vm(cores=2)]
    earlier = tuple(past(VM, text, changed=n) for n, text in [(5, texts[1]), (3, texts[0])])
    history = {100: past(VM, texts[2], earlier=earlier)}
    files, plan = restored({VM: vm(cores=3)}, {VM: vm()}, guests=history, volumes=[DISK, SECOND])
    assert (files[VM], plan.failures) == (vm(), [])


@pytest.mark.parametrize("key", ["pool", "pol"])
def test_a_guest_is_not_repaired_while_proxmox_drops_its_storage(key):
    def read(files):
        return {path: [Complaint(2, "missing")] * (b"pol " in x) for path, x in files.items()}

    present = {VM: vm(cores=2), "storage.cfg": STORAGES.replace("\tpool", f"\t{key}")}
    files, plan = restored(present, {VM: vm()}, "100", volumes=[], offline=["tank"], read=read)
    assert (files[VM], bool(plan.failures)) == (vm(), key == "pol")


def test_an_unused_disk_that_was_dropped_but_not_freed_makes_no_remnant():
    last = vm(virtio0="tank:vm-100-disk-2")
    history = {100: after_two_accidents(VM, vm(virtio0="tank:vm-100-disk-2", unused0=SECOND), last)}
    files, plan = restored({}, {}, guests=history, volumes=[DISK, SECOND, "tank:vm-100-disk-2"])
    assert (files[VM], plan.failures) == (last, [])


def test_a_newer_disk_is_found_on_a_storage_that_the_same_plan_repairs():
    present = {VM: "", "storage.cfg": STORAGES.replace("\tpool", "\tpol")}
    facts = {"volumes": [], "offline": ["tank"], "recorded": [DISK], "planned": [DISK, SECOND]}
    files, plan = restored(present, {VM: vm()}, "100", "storage.cfg", **facts)
    assert (files[VM], "asset_lost" in reasons(plan.failures)) == ("", True)


def test_a_copy_of_another_guest_does_not_hide_a_snapshot_in_the_task_log():
    other = {VM.replace("100", "101"): another_vm(101)}
    facts = {"volumes": [DISK, "tank:vm-101-disk-0"], "tasks": {100: ["qmsnapshot"]}}
    _, plan = restored(other | {VM: another_vm(101)}, other | {VM: vm()}, "100", **facts)
    assert (plan.changes, "snapshots_changed" in reasons(plan.failures)) == ([], True)


def test_the_plan_says_that_it_leaves_a_remnant_out():
    files, plan = restored({}, {VM: vm()}, guests={100: past(VM, "onboot: 1\n")}, volumes=[DISK])
    assert (files[VM], plan.failures) == (vm(), [])
    assert "last_is_remnant" in reasons(plan.decisions)


def test_a_disk_that_was_deleted_does_not_make_a_revision_a_remnant():
    last = vm(sata0="tank:vm-100-disk-2")
    history = {100: after_two_accidents(VM, last + f"unused0: {SECOND}\n", last)}
    files, plan = restored({}, {VM: vm()}, guests=history, volumes=[DISK, "tank:vm-100-disk-2"])
    assert (files[VM], plan.failures) == (last, [])


@pytest.mark.parametrize(
    ("path", "intact", "remnant"),
    [
        ("user.cfg", ANN + ROOT, "user:bob@pve:1:0::::::\n"),
        ("user.cfg", ANN + ROOT, "oops\n"),
        ("storage.cfg", STORAGES, STORAGES[:30]),
        ("firewall/cluster.fw", FIREWALL, "IN ACCEPT\n"),
    ],
)
def test_a_file_does_not_return_as_the_remnant_of_an_accident(path, intact, remnant):
    history = {path.encode(): after_two_accidents(path, intact, remnant)}
    _, plan = restored({path: None}, {path: intact}, path, files=history)
    assert (plan.changes, advised(plan)) == ([], [f"undo --before 5 /etc/pve/{path}"])


def test_the_plan_names_a_newer_revision_than_the_one_that_it_writes():
    files, plan = restored({}, {VM: vm()}, "100", guests={100: past(VM, vm(memory=9))})
    assert (files[VM], plan.failures) == (vm(), [])
    assert "the history has a newer version than the backup: guest 100" in said_by(plan)
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


@pytest.mark.parametrize("names", [(), ("100",)])
def test_a_backup_that_was_made_after_the_accident_is_no_success(names):
    damaged = {VM: vm(scsi0="tnak:vm-100-disk-0")}
    facts = {"volumes": [DISK], "before_backup": [past(VM, vm())]}
    _, plan = restored(damaged, damaged, *names, **facts)
    assert reasons(plan.failures) == {"backup_has_damage"}
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]
    assert restored(damaged, damaged, *names, volumes=[DISK])[1].failures, "without a history"


@pytest.mark.parametrize("names", [(), ("100",)])
@pytest.mark.parametrize("damaged", ["", "onboot: 1\n"])
def test_a_lost_guest_that_the_backup_has_damaged_is_no_success(names, damaged):
    _, plan = restored({}, {VM: damaged}, *names, volumes=[DISK], older={VM: vm()})
    assert "backup_has_damage" in reasons(plan.failures)
    assert advised(plan) == ["restore OLD 100"]


def test_a_named_unit_that_is_still_missing_is_no_success():
    files, plan = restored({}, {VM: ""}, "100")
    assert (VM in files, reasons(plan.failures)) == (False, {"still_missing"})
    history = {"guests": {100: past(VM, vm())}, "later_guests": [VM.encode()]}
    assert reasons(restored({}, {}, "100", volumes=[], **history)[1].failures) == {"still_missing"}


KEY, CERTIFICATE = "nodes/pve/pve-ssl.key", "nodes/pve/pve-ssl.pem"


@pytest.mark.parametrize("present", [None, "oops", "pair"])
@pytest.mark.parametrize("damaged", ["oops", ""])
def test_what_is_no_key_is_not_restored(present, damaged):
    now, backup = ({KEY: each, CERTIFICATE: "pair"} for each in (present, damaged))
    facts = {"public_key": lambda text: text * (text == b"pair"), "older": {KEY: "pair"}}
    files, plan = restored(now, backup, KEY, volumes=[], **facts)
    assert (files.get(KEY), reasons(plan.failures)) == (present, {"backup_has_damage"})
    assert advised(plan) == [f"restore OLD {KEY}"] * (present != "pair")


def test_a_file_that_leaves_guests_without_their_storage_is_no_success():
    now, backup = ({VM: vm(), "storage.cfg": each} for each in (None, ""))
    _, plan = restored(now, backup, "storage.cfg", volumes=[DISK], older={"storage.cfg": STORAGES})
    assert advised(plan) == ["restore OLD storage.cfg"]


def test_a_newer_permission_that_is_cut_off_is_no_success():
    present = {"user.cfg": f"{ROOT}acl:1:/vms/100:eve@p"}
    _, plan = restored(present, {"user.cfg": ROOT}, "user.cfg")
    assert reasons(plan.failures) == {"still_damaged"}


IPAM = "sdn/pve-ipam-state.json"
SUBNET = "subnet: z-10.{0}.0.0-24\n\tvnet v\n\tgateway 10.{0}.0.1\n\n".format


def sdn(*subnets, leases=(), ipam="pve"):
    records = {f"10.{x}.0.0/24": {"ips": {f"10.{x}.0.1": {"gateway": 1}}} for x in subnets}
    for address in leases:
        records["10.1.0.0/24"]["ips"][address] = {"vmid": 100}
    return {
        "sdn/zones.cfg": f"simple: z\n\tipam {ipam}\n",
        "sdn/vnets.cfg": "vnet: v\n\tzone z\n",
        "sdn/ipams.cfg": "netbox: box\n\turl a\n",
        "sdn/subnets.cfg": "".join(map(SUBNET, subnets)),
        IPAM: json.dumps({"zones": {"z": {"subnets": records}}}),
    }


@pytest.mark.parametrize("present", [sdn(1, leases=["10.1.0.9"]), sdn()], ids=["one", "the last"])
def test_a_deleted_subnet_only_returns_by_name_and_with_its_record(present):
    leases = ["10.1.0.9"] if present["sdn/subnets.cfg"] else []
    files, plan = restored(present, sdn(1, 2))
    assert (plan.changes, advised(plan)) == ([], ["restore B sdn"])
    files = only_next(plan, files, sdn(1, 2))
    assert files["sdn/subnets.cfg"] == SUBNET(1) + SUBNET(2)
    assert json.loads(files[IPAM]) == json.loads(sdn(1, 2, leases=leases)[IPAM])


def test_no_part_of_sdn_goes_back_while_another_stays():
    backup = sdn(1, 2, ipam="box")
    present = sdn(1, ipam="box") | {"sdn/vnets.cfg": "vnet: v\n\tzone z\n\talias new\n"}
    _, plan = restored(present, backup, "sdn")
    assert (plan.changes, reasons(plan.failures)) == ([], {"subnet_in_other_ipam", "rest_stays"})


@pytest.mark.parametrize("is_exact", [False, True])
def test_sdn_stays_while_somebody_has_locked_it(is_exact):
    _, plan = restored(sdn(1) | {"sdn/.lock": "token"}, sdn(1, 2), "sdn", is_exact=is_exact)
    assert (plan.changes, advised(plan)) == ([], [])
    assert "sdn_locked" in reasons(plan.failures)


def test_all_of_sdn_returns_with_its_directory():
    files, plan = restored({}, sdn(1, 2))
    assert (files.items() >= sdn(1, 2).items(), plan.failures) == (True, [])


def test_a_copy_of_a_guest_is_replaced_although_that_guest_has_to_stay():
    other, disk = "nodes/pve/qemu-server/101.conf", "tank:vm-101-disk-1"
    newer = another_vm(101, scsi1=disk)
    volumes = [DISK, "tank:vm-101-disk-0", disk]
    files, plan = restored(
        {VM: newer, other: newer}, {VM: vm(), other: another_vm(101)}, volumes=volumes
    )
    assert (files[VM], files[other]) == (vm(), newer)
    assert {each.subject for each in plan.failures} == {101}


def test_a_line_that_is_cut_off_within_a_name_goes_with_its_entry():
    backup = {"user.cfg": ANN + ROOT}
    files, plan = restored({"user.cfg": f"{ANN}user:root@p"}, backup, "user.cfg:root@pam")
    assert (files["user.cfg"], plan.failures) == (ANN + ROOT, [])


def test_a_running_guest_that_was_removed_before_the_backup_is_found_in_the_history():
    _, plan = restored({}, {}, running={100}, before_backup=[past(VM, vm())])
    assert reasons(plan.failures) == {"lost_before_backup"}


@pytest.mark.parametrize("name", ["user.cfg", "user.cfg:ann@pve"])
def test_a_lost_list_of_users_returns_with_its_lost_second_factors(name):
    old, new = (json.dumps({"users": {"ann@pve": {"totp": [each]}}}) for each in (1, 2))
    last = {"user.cfg": ANN + ROOT, "priv/tfa.cfg": new}
    history = {path.encode(): past(path, text) for path, text in last.items()}
    files, plan = restored({}, last | {"priv/tfa.cfg": old}, name, files=history)
    assert (files["user.cfg"], plan.failures) == (ANN + ROOT, [])
    assert files["priv/tfa.cfg"] == new or name != "user.cfg"
    assert "ann@pve" in files["priv/tfa.cfg"]


def test_a_guest_that_was_a_copy_until_its_repair_has_lost_nothing():
    tree = {VM: vm(scsi0=None), "nodes/pve/qemu-server/101.conf": another_vm(101)}
    history = {"guests": {100: past(VM, another_vm(101))}, "has_whole_history": True}
    _, plan = restored(tree, tree, "100", volumes=["tank:vm-101-disk-0"], **history)
    assert (plan.changes, plan.failures) == ([], [])


@pytest.mark.parametrize("token", ["old", "new"])
def test_a_storage_that_is_cut_off_within_a_value_is_lost(token):
    old, last = (f"dir: d\n\tpath /mnt/data\n\ttoken {each}\n" for each in ("old", token))
    history = {b"storage.cfg": past("storage.cfg", last)}
    files, plan = restored({"storage.cfg": old[:18]}, {"storage.cfg": old}, files=history)
    assert (files["storage.cfg"].strip(), plan.failures) == (last.strip(), [])


def test_a_newer_key_is_no_damage_because_it_ends_a_section_that_proxmox_skips():
    def read(files):
        complaints = [Complaint(2, "unknown"), Complaint(3, "missing", is_about_section=True)]
        return {path: complaints * (b"vgnamex" in text) for path, text in files.items()}

    old, broken = "lvm: a\n\tvgname a\n", "lvm: a\n\tvgnamex a\n\tshared 1\n"
    _, plan = restored({"storage.cfg": broken}, {"storage.cfg": old}, read=read)
    assert (plan.changes, plan.failures[0].details) == ([], ("shared",))


def test_a_guest_that_is_cut_off_within_a_line_is_offered_its_last_revision():
    last = vm(scsi0=SECOND, vmgenid="1234")
    history = {100: past(VM, last)}
    _, plan = restored({VM: last[:-3]}, {VM: vm()}, "100", guests=history, volumes=[SECOND])
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


def test_a_named_entry_gets_its_missing_password():
    realm = {"domains.cfg": "ldap: corp\n\tserver1 x\n"}
    files, _ = restored(realm, realm | {"priv/realm/corp.pw": "s"}, "domains.cfg:corp")
    assert files["priv/realm/corp.pw"] == "s"


@pytest.mark.parametrize(("removed_at", "returns"), [(3, True), (9, False)])
def test_an_only_job_is_outdated_if_its_excluded_guest_was_destroyed_later(removed_at, returns):
    job = "vzdump: a\n\tall 1\n\texclude 100\n"
    history = {
        "guests": {100: past(VM, vm(), changed=removed_at)},
        "files": {b"jobs.cfg": past("jobs.cfg", job)},
    }
    files, _ = restored({"jobs.cfg": ""}, {VM: vm(), "jobs.cfg": job}, volumes=[], **history)
    assert files["jobs.cfg"] == job * returns


def test_a_rollback_leaves_the_password_of_a_realm_that_stays_deleted():
    present = {"domains.cfg": "pam: pam\n"}
    backup = {"domains.cfg": "pam: pam\n\nldap: corp\n\tserver1 x\n", "priv/realm/corp.pw": "s"}
    files, plan = restored(present, backup)
    assert "priv/realm/corp.pw" not in files
    assert advised(plan) == ["restore B domains.cfg:corp"]


def test_the_plan_names_the_permissions_of_a_storage_that_returns():
    users = "user:ann@pam:1:0::::::\n"
    backup = {
        "storage.cfg": "dir: old\n\tpath /old\n",
        "user.cfg": f"{users}acl:1:/storage/old:ann@pam:PVEAuditor:\n",
    }
    _, plan = restored({"user.cfg": users}, backup, "storage.cfg:old")
    assert (plan.failures, "acl:/storage/old" in said_by(plan)) == ([], True), said_by(plan)


@pytest.mark.parametrize(
    "evidence",
    [{"tasks": {100: ["qmrollback"]}}, {"guests": {100: past(VM, vm(lock="rollback", vmgenid=1))}}],
    ids=["task", "history"],
)
def test_a_guest_that_was_rolled_back_to_a_snapshot_only_goes_back_by_name(evidence):
    present, backup = {VM: vm(vmgenid=2)}, {VM: vm(vmgenid=1)}
    files, plan = restored(present, backup, **evidence)
    assert (files[VM], advised(plan)) == (present[VM], ["restore B 100"])
    assert restored(present, backup, "100", **evidence)[0][VM] == backup[VM]


def test_a_lost_guest_returns_if_a_rollback_has_left_its_file_as_in_the_backup():
    evidence = {"tasks": {100: ["qmrollback"]}, "guests": {100: past(VM, vm())}}
    files, plan = restored({}, {VM: vm()}, **evidence)
    assert (files.get(VM), plan.failures) == (vm(), [])
