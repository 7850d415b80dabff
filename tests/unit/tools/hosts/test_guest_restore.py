"""A guest gets its newest good version, with only the plain settings of the backup."""

import re

import pytest

from pmxcfs.tools.plans import wording
from pmxcfs.tools.plans.decisions import Kind, Reason
from pmxcfs.tools.plans.evidence import Observed, Writer
from pmxcfs.tools.plans.rollback import plan_rollback
from pmxcfs.tools.plans.sentences import SENTENCES
from tests.support.accident_model import corosync_conf
from tests.support.scenes.plans import applied, reasons, said_by, snapshot
from tests.unit.tools.hosts.scene import CT, DISK, GIB, VM, another_vm, past, restored, vm

SECOND, MOVED, STATE = "tank:vm-100-disk-1", "thin:vm-100-disk-0", "tank:vm-100-state-clean"
ONE_DISK, TWO_DISKS = {DISK: 8 * GIB}, {DISK: 8 * GIB, SECOND: GIB}


def snapshot_named(name, time, **settings):
    return {"parent": name, "sections": f"\n[{name}]\n{vm(snaptime=time, **settings)}"}


NEWER_STATES = {
    "added disk": ({}, {"scsi1": f"{SECOND},size=1G"}),
    "deleted disk": ({"scsi1": f"{SECOND},size=1G"}, {}),
    "detached disk": ({"scsi1": f"{SECOND},size=1G"}, {"unused0": SECOND}),
    "resized disk": ({}, {"scsi0": f"{DISK},size=9G"}),
    "moved disk with a pending change": (
        {"sections": f"\n[PENDING]\nscsi0: {DISK},cache=none,size=8G\n"},
        {"scsi0": f"{MOVED},size=8G", "unused0": DISK},
    ),
    "pending disk": ({}, {"sections": f"\n[PENDING]\nscsi1: {SECOND},size=1G\n"}),
    "added snapshot": ({}, snapshot_named("clean", 1)),
    "deleted snapshot": (snapshot_named("clean", 1), {}),
    "snapshot taken again": (snapshot_named("clean", 1, vmstate=STATE), snapshot_named("clean", 2)),
    "resumed": ({"lock": "suspended", "vmstate": STATE}, {}),
    "volume name reused": ({"scsi1": f"{SECOND},size=1G"}, {"tpmstate0": f"{SECOND},size=4M"}),
    "template": ({}, {"template": 1, "scsi0": "tank:base-100-disk-0,size=8G"}),
    "unknown key": ({"vendor-key": "revoked"}, {"vendor-key": "renewed"}),
    "new boot disk": (
        {"boot": "order=scsi0"},
        {"boot": "order=scsi1;scsi0", "scsi1": f"{SECOND},size=1G"},
    ),
}
EACH_STATE = pytest.mark.parametrize(("old", "new"), NEWER_STATES.values(), ids=NEWER_STATES)


def volumes_of(text):
    return {
        each: 0 for each in (DISK, SECOND, MOVED, STATE, "tank:base-100-disk-0") if each in text
    }


@EACH_STATE
def test_only_plain_settings_go_back_and_the_plan_lists_what_stays(old, new):
    present = vm(memory=64, name="wrong", **new)
    files, plan = restored({VM: present}, {VM: vm(**old)}, VM, volumes=volumes_of(present))
    assert (files[VM], plan.failures) == (vm(**new), [])
    assert "guests whose settings change: 100 (memory and name)" in said_by(plan)
    assert plan.of_kind(Kind.KEPT)


ACCIDENTS = {
    "deleted": lambda _: None,
    "emptied": lambda _: "",
    "truncated": lambda text: text[: len(text) // 2],
    "overwritten": lambda _: "memory: 1\n",
    "disk lines broken": lambda text: text.replace(":vm-", "2vm-").replace(":base", "2base"),
    "all lines broken": lambda text: text.replace(": ", " "),
    "storage mistyped": lambda text: text.replace("tank:", "tnak:"),
    "key mistyped": lambda text: text.replace("scsi0:", "scis0:"),
    "saved on Windows": lambda text: text.replace("\n", "\r\n"),
    "header deleted": lambda text: text.replace("[clean]\n", "").replace("cores: 1", "cores: 2", 1),
    "value mistyped": lambda text: text.replace("memory: 512", "memory: 512MB"),
    "setting changed everywhere": lambda text: text.replace("vmbr0", "vmbr9"),
    "disk line deleted": lambda text: text.replace("scsi0:", "#", 1),
    "disk deleted everywhere": lambda text: re.sub(r"scsi0: .*\n", "", text),
    "identity deleted everywhere": lambda text: re.sub(r"smbios1: .*\n", "", text),
}
EACH_ACCIDENT = pytest.mark.parametrize("accident", ACCIDENTS.values(), ids=ACCIDENTS)


@EACH_STATE
@EACH_ACCIDENT
def test_a_damaged_guest_gets_its_last_good_version_from_the_history(old, new, accident):
    good = vm(**new)
    damaged = accident(good)
    present = {} if damaged is None else {VM: damaged}
    history = {100: past(VM, vm(**old), good, damaged or "")}
    files, plan = restored(present, {VM: vm(**old)}, VM, guests=history, volumes=volumes_of(good))
    assert (files[VM], plan.failures) == (good, [])


@EACH_ACCIDENT
def test_without_a_history_an_unchanged_guest_is_repaired_from_the_backup(accident):
    good = vm(scsi1=f"{SECOND},size=1G", **snapshot_named("clean", 1))
    damaged = accident(good)
    present = {} if damaged is None else {VM: damaged}
    files, plan = restored(present, {VM: good}, VM, volumes=TWO_DISKS)
    assert (files[VM], plan.failures) == (good, [])


def test_without_a_history_an_overwritten_guest_gets_its_pending_changes_back():
    good = vm(sections=f"\n[PENDING]\nscsi1: {SECOND},size=1G\n")
    files, plan = restored({VM: "memory: 1\n"}, {VM: good}, VM, volumes=TWO_DISKS)
    assert (files[VM], plan.failures) == (good, [])


def test_broken_disk_lines_are_repaired_with_the_disks_that_are_newer_than_the_backup():
    good = vm(scsi0=f"{DISK},size=9G", scsi1=f"{SECOND},size=1G", **snapshot_named("clean", 1))
    present = {VM: good.replace(":vm-", "2vm-")}
    files, plan = restored(present, {VM: vm()}, volumes=TWO_DISKS)
    assert (files[VM], plan.failures) == (good, [])
    assert reasons(restored(present, {VM: vm()})[1].failures) == {"still_damaged"}


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"volumes": {}}, "asset_deleted"),
        ({"volumes": TWO_DISKS}, "volume_unnamed"),
        ({"volumes": ONE_DISK | {MOVED: 8 * GIB}}, "volume_unnamed"),
        ({"volumes": {DISK: GIB}}, "volume_resized"),
        ({"volumes": ONE_DISK, "tasks": {100: ["qmsnapshot"]}}, "task_since_backup"),
        ({"tasks": {100: ["qmdestroy"]}}, "destroyed"),
        ({"tasks": {100: ["qmdestroy", "qmcreate"]}, "volumes": ONE_DISK}, "lost_as_another"),
    ],
)
def test_a_backup_that_is_known_to_be_outdated_is_not_written(facts, reason):
    files, plan = restored({}, {VM: vm()}, VM, **facts)
    assert (VM in files, reasons(plan.failures)) == (False, {reason})


def test_a_storage_that_cannot_be_asked_is_not_checked_and_says_so_once():
    backup = {f"nodes/pve/qemu-server/{vmid}.conf": another_vm(vmid) for vmid in range(100, 200)}
    files, plan = restored({}, backup, "nodes/pve")
    assert backup.items() <= files.items()
    lines = [*wording.text_of(plan.decisions), *wording.short_steps(plan.steps)]
    assert len(lines) == 4
    assert all("100-199" in each for each in lines[:3])
    assert sum("pvesm list" in each for each in lines) == 1


def test_a_disk_that_a_task_has_enlarged_gets_its_present_size():
    files, plan = restored({}, {VM: vm()}, VM, volumes={DISK: 9 * GIB}, tasks={100: ["resize"]})
    assert (files[VM], plan.failures) == (vm(scsi0=f"{DISK},size=9G"), [])


@pytest.mark.parametrize("damaged", ["", another_vm()[:-5], another_vm(vmgenid=1)[:-3]])
def test_a_later_guest_that_no_version_can_repair_is_a_failure(damaged):
    _, plan = restored({VM: damaged}, {VM: vm()}, tasks={100: ["qmdestroy", "qmcreate"]})
    assert (plan.changes, reasons(plan.failures)) == ([], {"lost_as_another"})


@pytest.mark.parametrize("broken", ["memory: 512MB", "memory=512"])
def test_an_unparsable_line_in_a_snapshot_that_no_version_has_stays_and_is_a_failure(broken):
    present = vm(**snapshot_named("clean", 1)).replace("memory: 512", broken)
    files, plan = restored({VM: present}, {VM: vm()})
    assert (files[VM].count(broken), reasons(plan.failures)) == (1, {"still_damaged"})


def test_a_pending_change_that_overrides_a_restored_setting_is_a_failure():
    present = vm(sections="\n[PENDING]\ndelete: net0\nmemory: 64\n")
    files, plan = restored({VM: present}, {VM: vm()})
    [failure] = plan.failures
    assert (files[VM], failure.details) == (present, ("memory", "net0"))


def test_two_disks_with_the_same_typo_get_their_own_volumes_back():
    good = vm(scsi1=f"{MOVED},size=8G")
    present = {VM: good.replace("tank:", "typo:").replace("thin:", "typo:")}
    assert restored(present, {VM: good}, volumes={DISK: 0, MOVED: 0})[0][VM] == good


def test_a_mistyped_disk_does_not_get_the_outdated_source_of_its_move():
    present = {VM: vm(scsi0=f"{MOVED},size=8G".replace("thin", "typo"))}
    _, plan = restored(present, {VM: vm()}, volumes={DISK: 0, MOVED: 0})
    assert (plan.changes, "volume_unnamed" in reasons(plan.failures)) == ([], True)


RAW = "lxc.cgroup2.devices.deny: a\nlxc.cgroup2.devices.allow: c 10:200 rwm\n"
CONTAINER = f"arch: amd64\nmemory: 512\nmp0: /media,mp=/media\nrootfs: {DISK}\n{RAW}"


def test_an_overwritten_container_gets_its_raw_keys_in_their_order():
    assert (
        restored({CT: "lxc.init.cmd: /a\n"}, {CT: CONTAINER})[0][CT]
        == f"{CONTAINER}lxc.init.cmd: /a\n"
    )


@pytest.mark.parametrize(("lost", "has_history"), [(RAW, False), ("mp0: /media,mp=/media\n", True)])
def test_an_edit_that_a_restore_does_not_revert_is_a_failure(lost, has_history):
    present = CONTAINER.replace(lost, "").replace("512", "64")
    history = {100: past(CT, CONTAINER, present)} if has_history else {}
    files, plan = restored({CT: present}, {CT: CONTAINER}, guests=history)
    assert ("512" in files[CT], reasons(plan.failures)) == (True, {"edited_by_hand"})


@pytest.mark.parametrize(
    ("lost", "reason"),
    [("mp0: /media,mp=/media\n", "host_path_lost"), ("unprivileged: 1\n", "edited_by_hand")],
)
def test_without_a_history_a_lost_line_that_no_storage_shows_is_a_failure(lost, reason):
    good = CONTAINER.replace(RAW, "unprivileged: 1\n")
    _, plan = restored({CT: good.replace(lost, "")}, {CT: good}, volumes=ONE_DISK)
    assert (plan.changes, reasons(plan.failures)) == ([], {reason})


@pytest.mark.parametrize("has_history", [False, True])
def test_a_mount_point_that_only_a_snapshot_holds_only_returns_after_an_edit(has_history):
    """Proxmox VE leaves the same file and volume if the mount point is deleted on purpose."""
    mount_point = f"mp0: {SECOND},mp=/data,size=1G\n"
    main = f"arch: amd64\n{mount_point}parent: clean\nrootfs: {DISK}\n"
    good = f"{main}\n[clean]\narch: amd64\n{mount_point}rootfs: {DISK}\nsnaptime: 1\n"
    present = good.replace(mount_point, "", 1)
    history = {100: past(CT, good, present)} if has_history else {}
    files, plan = restored({CT: present}, {CT: good}, CT, guests=history, volumes=TWO_DISKS)
    expected = (good, set()) if has_history else (present, {"disk_line_lost", "not_plain"})
    assert (files[CT], reasons(plan.failures)) == expected


HIBERNATED = vm(lock="suspended", vmgenid=1, vmstate=STATE)
WITH_SNAPSHOT = vm(vmgenid=1, **snapshot_named("clean", 1, vmgenid=1))


@pytest.mark.parametrize(
    ("present", "task"),
    [
        (HIBERNATED.partition("vmstate")[0], "qmsuspend"),
        (HIBERNATED.partition("vmgenid")[0], "qmsuspend"),
        (WITH_SNAPSHOT.rpartition("vmgenid")[0], "qmsnapshot"),
        (WITH_SNAPSHOT.rpartition("scsi0")[0], "qmsnapshot"),
        (WITH_SNAPSHOT.replace("parent: clean\n", "").partition("\n[")[0], "qmsnapshot"),
        (re.sub(r"scsi0: .*\n", "", WITH_SNAPSHOT), "qmsnapshot"),
    ],
)
def test_whole_lines_that_are_lost_from_a_newer_part_are_a_failure(present, task):
    facts = {"volumes": ONE_DISK, "tasks": {100: [task]}, "has_all_tasks": True}
    assert restored({VM: present}, {VM: vm(vmgenid=1)}, **facts)[1].failures


def test_a_snapshot_does_not_get_a_disk_back_that_was_removed_with_its_volume():
    disk = {"scsi1": f"{SECOND},size=1G"}
    old, present = (
        vm(**disk, **snapshot_named("clean", 1, **disk)),
        vm(**snapshot_named("clean", 1)),
    )
    history = {100: past(VM, old, present)}
    assert restored({VM: present}, {VM: old}, guests=history, volumes=ONE_DISK)[0][VM] == present


def test_a_newer_disk_returns_if_an_edit_has_left_the_backups_file():
    good = vm(scsi1=f"{SECOND},size=1G")
    history = {100: past(VM, vm(), good, vm())}
    assert restored({VM: vm()}, {VM: vm()}, guests=history, volumes=TWO_DISKS)[0][VM] == good


def test_a_newer_bind_mount_that_an_edit_has_removed_is_a_failure():
    old = CONTAINER.replace("mp0: /media,mp=/media\n", "")
    _, plan = restored({CT: old}, {CT: old}, guests={100: past(CT, old, CONTAINER, old)})
    assert reasons(plan.failures) == {"edited_by_hand"}


def test_the_source_of_a_mistaken_copy_stays_even_if_its_vmid_was_reused():
    other, source = "nodes/pve/qemu-server/101.conf", another_vm(scsi0=f"{MOVED},size=8G")
    source += f"\n[clean]\n{source}snaptime: 1\n"
    history = {
        100: past(VM, "lock: clone\n" + source, source, last=Writer.UNKNOWN, was_replaced=True),
        101: past(other, another_vm(101), source),
    }
    backup = {VM: vm(), other: another_vm(101)}
    files, _ = restored({VM: source, other: source}, backup, guests=history)
    assert (files[VM], files[other]) == (source, another_vm(101))


def test_without_a_history_a_reverted_setting_that_stays_in_a_newer_snapshot_is_a_failure():
    present = vm(**snapshot_named("clean", 1)).replace("vmbr0", "vmbr9")
    files, plan = restored({VM: present}, {VM: vm()})
    assert (files[VM].count("vmbr9"), reasons(plan.failures)) == (1, {"stays_in_snapshot"})


def test_a_disk_line_that_is_cut_within_a_newer_option_does_not_stay():
    present = vm(scsi0=f"{DISK},cache=writeback,size=8G").partition("back")[0]
    assert restored({VM: present}, {VM: vm()}, volumes=ONE_DISK)[0][VM] == vm()


def test_a_detached_disk_is_not_attached_again_if_a_cut_has_removed_its_unused_line():
    old = vm(scsi1=f"{SECOND},size=1G", vmgenid=1)
    _, plan = restored({VM: vm()}, {VM: old}, volumes=TWO_DISKS)
    assert (plan.changes, reasons(plan.failures)) == ([], {"volume_unnamed"})


def test_a_guest_whose_file_and_volumes_are_all_gone_does_not_return_from_the_history():
    _, plan = restored({}, {VM: vm()}, VM, guests={100: past(VM, vm(), "")}, volumes={})
    assert (plan.changes, reasons(plan.failures)) == ([], {"all_volumes_gone"})


def test_a_volume_that_proxmox_has_left_behind_is_not_attached_again():
    history = {100: past(VM, vm(), vm(scsi1=f"{SECOND},size=1G"), vm(), "")}
    assert restored({}, {VM: vm()}, guests=history, volumes=TWO_DISKS)[0][VM] == vm()


def test_a_volume_does_not_return_under_its_old_key_while_another_line_mistypes_it():
    present = vm(scsi2=f"{SECOND},size=1G").replace("tank:", "typo:")
    files, plan = restored({VM: present}, {VM: vm(scsi1=f"{SECOND},size=1G")}, volumes=TWO_DISKS)
    assert ("scsi1" in files[VM], bool(plan.failures)) == (False, True)


def test_what_proxmox_has_removed_from_an_intact_file_is_no_damage():
    history = {100: past(VM, vm(vmgenid=1), vm(), last=Writer.PROXMOX)}
    assert restored({VM: vm()}, {VM: vm(vmgenid=1)}, guests=history)[0][VM] == vm()


def test_a_newer_guest_whose_volumes_were_deleted_too_does_not_return():
    history = {101: past("nodes/pve/qemu-server/101.conf", another_vm(101), "")}
    _, plan = restored({VM: vm()}, {VM: vm()}, guests=history, volumes=ONE_DISK)
    assert (plan.changes, plan.failures) == ([], [])


def test_a_mistyped_option_of_a_disk_is_a_failure():
    _, plan = restored({VM: vm(cores=8, scsi0=f"{DISK},discrad=on,size=8G")}, {VM: vm()})
    assert reasons(plan.failures) == {"edited_by_hand"}


def test_a_container_among_the_vms_is_a_failure():
    assert reasons(restored({VM: CONTAINER}, {CT: CONTAINER})[1].failures) == {"wrong_directory"}


def test_a_disk_that_names_another_guests_volume_gets_its_own_back():
    other = {"nodes/pve/qemu-server/101.conf": another_vm(101)}
    present = {VM: vm().replace("vm-100", "vm-101"), **other}
    volumes = {DISK: 0, "tank:vm-101-disk-0": 0}
    assert restored(present, {VM: vm(), **other}, volumes=volumes)[0][VM] == vm()


def test_a_hibernated_guest_stays_whole():
    present = vm(memory=1024, lock="suspended", vmstate=STATE)
    files, plan = restored({VM: present}, {VM: vm()})
    assert (files[VM], reasons(plan.failures)) == (present, {"hibernated"})


def test_a_guest_that_is_newer_than_the_backup_returns_with_its_directory():
    newer = "nodes/pve/qemu-server/101.conf"
    history = {100: past(VM, vm(), ""), 101: past(newer, another_vm(101), "")}
    files, plan = restored({}, {VM: vm()}, "nodes/pve", guests=history)
    assert (files[newer], plan.failures) == (another_vm(101), [])
    _, plan = restored({}, {VM: vm()}, "nodes/pve", volumes=ONE_DISK | {"tank:vm-101-disk-0": 0})
    assert [(each.subject, each.reason) for each in plan.failures] == [(101, Reason.NO_VERSION)]


def test_an_emptied_guest_with_a_reused_vmid_gets_its_own_last_version():
    history = {100: past(VM, another_vm(memory=64), "", was_replaced=True)}
    for present in ({VM: ""}, {}):  # the later guest is a clone, whose task has another VMID
        files, _ = restored(present, {VM: vm()}, guests=history, tasks={100: ["qmdestroy"]})
        assert files[VM] == another_vm(memory=64)


@pytest.mark.parametrize("facts", [{"tasks": {100: ["vzdestroy", "vzcreate"]}}, {}])
def test_a_container_with_a_reused_vmid_and_mac_address_stays(facts):
    rest = f"net0: name=eth0,hwaddr=BC:24:11:00:00:01\nrootfs: {DISK}\n"
    present = f"hostname: new\n{rest}"
    facts = facts or {"guests": {100: past(CT, present, last=Writer.PROXMOX, was_replaced=True)}}
    files, _ = restored({CT: present}, {CT: f"hostname: old\n{rest}unprivileged: 1\n"}, **facts)
    assert files[CT] == present


def test_a_renumbered_guest_does_not_return_beside_itself():
    present = {"nodes/pve/qemu-server/1100.conf": vm().replace("vm-100-", "vm-1100-")}
    files, plan = restored(present, {VM: vm()})
    assert (VM in files, reasons(plan.failures)) == (False, {"duplicate_identity"})
    assert "undo" not in said_by(plan)


def test_a_lost_guest_that_was_renumbered_returns_under_its_new_vmid():
    path, text = VM.replace("100", "1100"), vm().replace("vm-100-", "vm-1100-")
    files, _ = restored(
        {}, {VM: vm()}, guests={100: past(VM, vm(), ""), 1100: past(path, text, "")}
    )
    assert (VM in files, files[path]) == (False, text)


def test_guests_that_shared_a_disk_in_the_backup_may_share_it_again():
    other = {"nodes/pve/qemu-server/101.conf": another_vm(101, scsi1=DISK)}
    assert restored(other, {VM: vm(), **other}, VM)[0][VM] == vm()


def test_a_guest_of_a_removed_node_is_not_called_restored():
    path = VM.replace("pve", "dead")
    present = snapshot({"corosync.conf": corosync_conf(["pve"])})
    backup = snapshot({"corosync.conf": corosync_conf(["pve", "dead"]), path: vm()})
    plan = plan_rollback(present, backup, Observed("pve"))
    assert path in applied(present, plan.changes)[0]
    [failure] = plan.failures
    assert "pmxcfs-ctl move-node --dead dead NEW" in wording.sentence_of(failure)


def test_a_running_guest_and_one_on_another_node_are_reported():
    conf = {"corosync.conf": corosync_conf(["pve", "other"])}
    present, backup = (snapshot(conf | {VM: vm(cores=cores)}) for cores in (4, 1))
    plan = plan_rollback(present, backup, Observed("other", running={100}))
    assert reasons(plan.decisions) == {"guest_changes", "is_running", "lock_is_remote"}


def test_a_named_guest_of_which_nothing_can_be_restored_is_a_failure():
    _, plan = restored({VM: vm(scsi0=f"{DISK},backup=0,size=8G")}, {VM: vm()}, VM)
    assert (plan.changes, reasons(plan.failures)) == ([], {"not_plain"})
    assert "--exact" in wording.advice_after_restore(plan, "latest", is_named=True)


@EACH_STATE
def test_exact_restores_the_whole_file_and_warns_of_what_is_lost(old, new):
    present = vm(**new)
    files, plan = restored(
        {VM: present}, {VM: vm(**old)}, VM, volumes=volumes_of(present), is_exact=True
    )
    assert (files[VM], plan.failures) == (vm(**old), [])
    is_harmful = volumes_of(present) != volumes_of(vm(**old)) or "parent" in old | new
    assert bool(plan.of_kind(Kind.WARNING)) == is_harmful


def test_each_reason_has_a_sentence():
    assert {*Reason} <= SENTENCES.keys()
