"""A guest gets a whole version that has existed, or stays as it is."""

from dataclasses import replace

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve import guest_config, guests
from pmxcfs.core.pve.answers import Complaint
from tests.support.scenes.plans import reasons, said_by
from tests.unit.tools.restore.scene import (
    CT,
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
SUBVOLUME = "tank:subvol-100-disk-0"
ROOT = f"hostname: a\nmemory: 512\nrootfs: {SUBVOLUME},size=8G\n"
SNAPSHOT = f"\n[before]\nscsi0: {DISK},size=8G\nsnaptime: 1\n"
VM_SLOTS = ("ide0", "ide3", "sata0", "sata5", "scsi1", "scsi30", "virtio0", "virtio15")
SLOTS = [
    *((VM, x) for x in (*VM_SLOTS, "efidisk0", "tpmstate0", "unused0", "vmstate")),
    *((CT, x) for x in ("mp0", "mp255", "unused0")),
]


def base_of(path):
    return vm() if path == VM else ROOT


def test_settings_that_depend_on_each_other_go_back_together():
    present = vm(machine="q35", hostpci0="0000:01:00,pcie=1", memory=5)
    files, plan = restored({VM: present}, {VM: vm()}, "100", volumes=[DISK])
    assert (files[VM], plan.failures) == (vm(), [])


@pytest.mark.parametrize(("path", "slot"), SLOTS)
def test_a_newer_volume_in_any_slot_keeps_the_guest_as_it_is(path, slot):
    old = base_of(path)
    present = {path: old.replace("512", "5") + f"{slot}: {SECOND}\n"}
    files, plan = restored(present, {path: old}, "100", volumes=[DISK, SUBVOLUME, SECOND])
    assert (files[path], reasons(plan.failures)) == (present[path], {"asset_lost"})
    assert advised(plan) == ["restore --only memory B 100"]
    files, plan = restored(
        present, {path: old}, "100", keys=["memory"], volumes=[DISK, SUBVOLUME, SECOND]
    )
    assert (files[path], plan.failures) == (f"{old}{slot}: {SECOND}\n", [])


@pytest.mark.parametrize(("path", "slot"), SLOTS)
@pytest.mark.parametrize("exists", [False, True])
def test_a_lost_line_in_any_slot_only_returns_with_its_volume(path, slot, exists):
    present, old = base_of(path), base_of(path) + f"{slot}: {SECOND}\n"
    files, plan = restored(
        {path: present}, {path: old}, volumes=[DISK, SUBVOLUME, *[SECOND] * exists]
    )
    assert (files[path], not plan.failures) == (old if exists else present, exists)


def test_an_enlarged_disk_does_not_get_its_old_size():
    _, plan = restored({VM: vm(memory=5, scsi0=f"{DISK},size=9G")}, {VM: vm()}, volumes=[DISK])
    assert (plan.changes, advised(plan)) == ([], ["restore --only memory B 100"])


def test_a_line_that_was_removed_at_the_end_is_not_taken_for_a_truncation():
    present = vm() + "scsi1: /dev/disk/by-id/a\n"
    newer = {"nodes/pve/lxc/101.conf": "rootfs: tank:subvol-101-disk-0\n"}
    [(path, text)] = newer.items()
    pasts = {
        100: past(VM, present + "scsi2: /dev/disk/by-id/b\n"),
        101: past(path, text + "lxc.apparmor.profile: unconfined\n"),
    }
    history = {b"storage.cfg": past("storage.cfg", STORAGES + "\ndir: usb\n\tpath /usb\n")}
    _, plan = restored({VM: present} | newer, {VM: vm()}, guests=pasts, files=history, volumes=[])
    assert (plan.changes, {each.subject for each in plan.failures}) == ([], {100})


@pytest.mark.parametrize(
    ("volume", "offline"), [("san:0.0.1.scsi-36001", ()), ("vg:vm-100-disk-0", ["vg"])]
)
def test_a_guest_on_a_lun_or_an_offline_storage_does_not_get_its_outdated_disk(volume, offline):
    storages = {"storage.cfg": f"{STORAGES}\niscsi: san\n\tportal a\n\nlvm: vg\n\tvgname vg\n"}
    moved = vm(scsi0=volume)
    facts = {"volumes": [DISK, volume], "offline": offline}
    present = storages | {VM: vm(scsi0=volume, memory=5)}
    files, plan = restored(present, storages | {VM: vm()}, "100", **facts)
    assert (files, advised(plan)) == (present, ["restore --only memory B 100"])
    history = {100: past(VM, moved)}
    files, plan = restored(storages, storages | {VM: moved}, "100", guests=history, **facts)
    assert (files[VM], plan.failures) == (moved, [])


@pytest.mark.parametrize("backup", [{VM: vm()}, {}], ids=["in the backup", "newer"])
def test_a_removed_guest_only_returns_by_name_while_its_storage_is_offline(backup):
    facts = {"guests": {100: past(VM, vm())}, "volumes": [], "offline": ["tank"]}
    files, plan = restored({}, backup, **facts)
    assert VM not in files
    assert advised(plan) == ["restore B 100"]
    files, plan = restored({}, backup, "100", later_guests=[VM.encode()], **facts)
    assert (files[VM], plan.failures) == (vm(), [])


def test_without_a_history_a_volume_of_an_offline_storage_only_returns_by_override():
    _, plan = restored({}, {VM: vm()}, "100", volumes=[], offline=["tank"])
    assert (plan.changes, advised(plan)) == ([], ["restore --exact --dry-run B 100"])
    assert "Run the command again once it answers" in said_by(plan)


def test_no_keys_are_offered_for_a_truncated_guest_whose_storage_is_offline():
    whole = vm(ide0="tank:vm-100-disk-1")
    present = {VM: whole[: whole.index("scsi0")]}
    _, plan = restored(present, {VM: whole}, "100", volumes=[], offline=["tank"])
    assert advised(plan) == ["restore --exact --dry-run B 100"]


def test_no_undo_is_forced_on_a_volume_whose_storage_is_offline():
    facts = {"guests": {100: past(VM, vm(scsi1=SECOND))}, "volumes": [], "offline": ["tank"]}
    _, plan = restored({VM: vm()}, {VM: vm(scsi1=SECOND)}, "100", **facts)
    assert (plan.changes, advised(plan)) == ([], ["restore --exact --dry-run B 100"])


def test_a_lost_guest_is_not_taken_for_deleted_because_its_storage_is_mistyped():
    mistyped = {"storage.cfg": STORAGES.replace("pool tank", "pool tnak")}
    facts = {"volumes": [], "planned": [DISK]}
    files, plan = restored(mistyped, {VM: vm()}, "100", "storage.cfg:tank", **facts)
    assert (files[VM], files["storage.cfg"], plan.failures) == (vm(), STORAGES, [])
    _, plan = restored(mistyped, {VM: vm()}, "100", **facts)
    assert (plan.changes, advised(plan)) == ([], ["restore B storage.cfg:tank"])
    assert "deleted" not in said_by(plan)
    _, plan = restored(mistyped, {VM: vm()}, "100", "storage.cfg:tank", volumes=[], planned=[])
    assert "volumes that were deleted" in said_by(plan)


@pytest.mark.parametrize("volumes", [[DISK], None], ids=["working storage", "plain Debian"])
def test_a_rollback_brings_a_lost_guest_back_in_one_command(volumes):
    files, plan = restored({}, {VM: vm()}, volumes=volumes)
    assert (files[VM], plan.failures) == (vm(), [])


def test_a_newer_passthrough_disk_that_was_cut_off_is_left_to_undo():
    history = {100: past(VM, vm(virtio8="/dev/disk/by-id/a"))}
    _, plan = restored({VM: vm()[:20]}, {VM: vm()}, "100", guests=history, volumes=[DISK])
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


def test_a_truncated_guest_does_not_get_a_reused_volume_in_its_old_slot():
    facts = {"guests": {100: past(VM, vm(tpmstate0=SECOND))}, "volumes": [DISK, SECOND]}
    _, plan = restored({VM: vm()[:20]}, {VM: vm(virtio3=SECOND)}, "100", **facts)
    assert (plan.changes, advised(plan)) == ([], [f"undo --before 7 /etc/pve/{VM}"])


def test_a_snapshot_that_is_cut_off_before_its_time_is_not_taken_for_another():
    whole = vm(sections=SNAPSHOT)
    files, plan = restored({VM: whole.removesuffix("snaptime: 1\n")}, {VM: whole}, volumes=[DISK])
    assert (files[VM], plan.failures) == (whole, [])


def test_a_newer_guest_that_was_removed_with_its_volume_does_not_return():
    files, plan = restored({}, {}, guests={100: past(VM, vm())}, volumes=[], recorded=[])
    assert (VM in files, plan.failures) == (False, [])


def test_no_undo_is_advised_that_would_drop_the_lock_of_a_task():
    facts = {"guests": {100: past(VM, vm(memory=5))}, "volumes": [DISK]}
    _, plan = restored({VM: vm(memory=5, lock="backup")}, {VM: vm()}, "100", **facts)
    assert (reasons(plan.failures), advised(plan)) == ({"locked"}, [])


def test_a_missing_disk_line_is_not_offered_for_a_guest_with_newer_disks():
    present = {VM: vm(memory=5, scsi0=None, efidisk0=SECOND)}
    _, plan = restored(present, {VM: vm()}, "100", volumes=[SECOND])
    assert advised(plan) == ["restore --only memory B 100"]


def test_the_undo_of_one_action_does_not_include_another():
    other = VM.replace("100", "101")
    present = {VM: vm(), other: another_vm(101)}
    history = {
        100: past(VM, vm(virtio8="/dev/a"), action=1),
        101: past(other, another_vm(101, virtio8="/dev/b"), action=2, changed=9),
    }
    assert len(advised(restored(present, present, guests=history, volumes=[DISK])[1])) == 2


def test_the_content_types_of_newer_releases_are_accepted():
    storages = {"storage.cfg": "zfspool: tank\n\tpool tank\n\tcontent vm-vol,vm-state,ct-vol\n"}
    facts = {"volumes": [DISK]}
    files, plan = restored(storages, storages | {VM: vm()}, **facts)
    assert (files[VM], plan.failures) == (vm(), [])
    assert "cannot start" not in said_by(plan)


def test_a_lost_guest_that_is_newer_than_the_backup_returns_or_is_a_failure():
    facts = {"volumes": ["tank:subvol-100-disk-0"], "recorded": []}
    files, plan = restored({}, {}, guests={100: past(CT, ROOT)}, **facts)
    assert (files[CT], plan.failures, "from_history" in reasons(plan.decisions)) == (ROOT, [], True)
    assert reasons(restored({}, {}, **facts)[1].failures) == {"no_version"}


@pytest.mark.parametrize("is_old", [False, True])
def test_only_a_volume_that_is_newer_than_the_backup_keeps_a_lost_guest_away(is_old):
    recorded = [DISK, *[SECOND] * is_old]
    files, plan = restored({}, {VM: vm()}, "100", volumes=[DISK, SECOND], recorded=recorded)
    assert (VM in files, not plan.failures) == (is_old, is_old)
    assert said_by(plan).count("Any such change is lost") == is_old


@pytest.mark.parametrize(
    "text",
    [
        vm() + "running-nets-host-mtu:\n",
        vm(boot=""),
        vm(sections="\n[special:cloudinit]\n"),
        vm().removesuffix("\n"),
        vm().replace("\n", "\r\n"),
    ],
)
def test_what_proxmox_reads_is_healthy(text):
    for backup in ({VM: text}, {}):
        _, plan = restored({VM: text}, backup, volumes=[DISK])
        assert (plan.changes, plan.failures) == ([], [])
    assert restored({}, {VM: text}, volumes=[DISK])[0][VM] == text


def test_each_version_of_a_guest_is_parsed_once(monkeypatch):
    paths = {vmid: f"nodes/pve/qemu-server/{vmid}.conf" for vmid in range(101, 151)}
    present, backup = ({x: another_vm(n, vga=m) for n, x in paths.items()} for m in (77, 78))
    parsed = []

    def blocks_of(text):
        parsed.append(text)
        return guest_config.blocks_of(text)

    monkeypatch.setattr(guests, "blocks_of", blocks_of)
    guests.guest_of.cache_clear()
    assert backup.items() <= restored(present, backup)[0].items()
    assert len(parsed) == len({*parsed}) >= 100


@pytest.mark.parametrize("lost", [None, ""])
@pytest.mark.parametrize(
    ("last", "is_from_backup"),
    [
        (vm(memory=5), True),
        (vm(memory=5, sata0=SECOND), False),
        (vm(sections=SNAPSHOT), False),
        (another_vm(), False),
    ],
)
def test_a_lost_guest_gets_the_backups_version_or_its_last_revision(lost, last, is_from_backup):
    facts = {"guests": {100: past(VM, last)}, "volumes": [DISK, SECOND]}
    files, plan = restored({VM: lost}, {VM: vm()}, "100", **facts)
    assert (files[VM], plan.failures) == (vm() if is_from_backup else last, [])


@pytest.mark.parametrize(("lost", "option"), [(SNAPSHOT, "--force "), (f"virtio0: {SECOND}\n", "")])
def test_a_truncation_that_took_newer_parts_is_left_to_undo(lost, option):
    facts = {"guests": {100: past(VM, vm(memory=5) + lost)}, "volumes": [DISK, SECOND]}
    _, plan = restored({VM: vm(memory=5)}, {VM: vm()}, "100", **facts)
    assert (plan.changes, advised(plan)) == ([], [f"undo --before 7 {option}/etc/pve/{VM}"])


@pytest.mark.parametrize(
    "facts",
    [
        {"guests": {100: past(VM, "lock: destroyed\n")}},
        {"tasks": {100: ["qmdestroy"]}},
        {"guests": {100: past(VM, vm())}, "volumes": []},
    ],
)
def test_a_destroyed_guest_does_not_return_and_only_fails_if_the_backup_has_it(facts):
    backup = {VM: vm(), "firewall/100.fw": "[RULES]\n", "ha/resources.cfg": "vm: 100\n"}
    files, plan = restored({"ha/resources.cfg": ""}, backup, **facts)
    assert (files.keys() & backup, files["ha/resources.cfg"]) == ({"ha/resources.cfg"}, "")
    assert 100 in {each.subject for each in plan.failures}
    _, plan = restored({}, {}, **facts)
    assert (plan.failures, plan.changes) == ([], [])


@pytest.mark.parametrize(
    "facts", [{"guests": {100: past(CT, "", created=3)}}, {"tasks": {100: ["vzcreate"]}}]
)
@pytest.mark.parametrize("is_exact", [False, True])
def test_a_container_without_an_identity_that_reuses_a_vmid_stays(facts, is_exact):
    backup = {CT: ROOT, "firewall/100.fw": "[RULES]\n"}
    names = ["100"] * is_exact
    present = {CT: ROOT + "swap: 0\n", "firewall/cluster.fw": ""}
    _, plan = restored(present, backup, *names, is_exact=is_exact, **facts)
    assert (plan.changes, "another_guest" in reasons(plan.failures)) == ([], True)


def test_a_lost_guest_that_was_renumbered_returns_under_its_new_vmid():
    new = "nodes/pve/qemu-server/200.conf"
    files, _ = restored({}, {VM: vm()}, guests={100: past(VM, ""), 200: past(new, vm())})
    assert (VM in files, new in files) == (False, True)


@pytest.mark.parametrize("lock", ["migrate", "suspended"])
@pytest.mark.parametrize("keys", [[], ["memory"]])
def test_a_locked_or_hibernated_guest_stays(lock, keys):
    _, plan = restored({VM: vm(memory=5, lock=lock)}, {VM: vm()}, "100", keys=keys)
    assert (plan.changes, len(plan.failures)) == ([], 1)


def test_only_replaces_removes_and_repairs_the_named_keys():
    present = vm(cores=4, onboot=1, sections=SNAPSHOT).replace("memory: ", "memory=")
    files, _ = restored({VM: present}, {VM: vm()}, "100", keys=["memory", "onboot"])
    assert files[VM] == vm(cores=4, sections=SNAPSHOT)


@pytest.mark.parametrize(
    ("present", "keys", "reason"),
    [
        (vm(memory=5), ["memroy"], "no_such_key"),
        (vm(memory=5, sections="\n[PENDING]\nmemory: 6\n"), ["memory"], "overridden_by_pending"),
        (vm(sata1=SECOND), ["sata1"], "asset_lost"),
        (None, ["memory"], "nothing_to_mix"),
    ],
)
def test_only_fails_if_a_key_does_not_get_the_backups_value(present, keys, reason):
    _, plan = restored({VM: present}, {VM: vm()}, "100", keys=keys, volumes=[DISK, SECOND])
    assert reasons(plan.failures) == {reason}


def test_only_is_refused_for_a_file_without_keys():
    with pytest.raises(CommandError, match="--only cannot be used for storage"):
        restored({}, {}, "storage.cfg", keys=["path"])


def test_exact_writes_the_old_file_and_warns_of_what_is_lost():
    present = {VM: vm(sata0=SECOND, sections=SNAPSHOT)}
    files, plan = restored(present, {VM: vm()}, "100", is_exact=True, volumes=[DISK, SECOND])
    assert (files[VM], plan.failures) == (vm(), [])
    assert "warning: volumes or snapshots would stay" in said_by(plan)


def test_exact_replaces_an_edited_uuid_but_no_later_guest():
    assert restored({VM: vm(smbios1="uuid=2")}, {VM: vm()}, "100", is_exact=True)[0][VM] == vm()
    for is_exact in (False, True):
        _, plan = restored({VM: another_vm()}, {VM: vm()}, "100", is_exact=is_exact)
        assert (plan.changes, advised(plan)) == ([], [])
        assert reasons(plan.failures) == {"identity_changes"}


@pytest.mark.parametrize("typo", ["", "x"])
def test_a_guest_keeps_the_uid_that_it_got_after_the_backup(typo):
    meta = f"creation-qemu=9.2.0,ctime=1700000000,rtime=5,uid={'a' * 20}"
    files, plan = restored({VM: vm(memory=1, meta=typo + meta)}, {VM: vm()}, "100")
    assert (files[VM], plan.failures) == (vm(meta=meta), [])


def test_a_container_without_an_identity_does_not_get_the_uid_of_another():
    other = f"meta: uid={'a' * 20}\n" + ROOT.replace("100", "101")
    present = {CT: other, CT.replace("100", "101"): other}
    files, plan = restored(present, {CT: ROOT}, "100", volumes=["tank:subvol-100-disk-0"])
    assert (files[CT], plan.failures) == (ROOT, [])


def test_exact_replaces_no_later_clone_of_the_same_template():
    old, now = (vm(meta=f"creation-qemu=9.2.0,ctime=1700000000,uid={x * 20}") for x in "ab")
    _, plan = restored({VM: now}, {VM: old}, "100", is_exact=True)
    assert (plan.changes, reasons(plan.failures)) == ([], {"identity_changes"})


def test_a_newer_guest_that_proxmox_cannot_read_is_a_failure():
    def read(files):
        return {x: [Complaint(1, "unable to parse")] * (b"cores=" in y) for x, y in files.items()}

    present = {VM: vm().replace("cores: ", "cores=")}
    _, plan = restored(present, {}, read=read, guests={100: past(VM, vm())})
    assert reasons(plan.failures) == {"still_damaged"}
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


def test_a_named_guest_that_only_the_history_has_returns_or_is_left_to_undo():
    facts = {"guests": {100: past(VM, vm())}, "later_guests": [VM.encode()]}
    assert restored({}, {}, "100", **facts)[0][VM] == vm()
    _, plan = restored({VM: vm(memory=5)}, {}, "100", **facts)
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


def test_a_setting_that_was_pending_for_a_moment_is_not_left_to_undo():
    history = {100: past(VM, vm(sata0=SECOND, sections="[PENDING]\nmemory: 5\n"))}
    _, plan = restored({VM: vm(sata0=SECOND, memory=5)}, {VM: vm()}, "100", guests=history)
    assert advised(plan) == ["restore --only memory B 100"]


@pytest.mark.parametrize("tasks", [{}, {100: ["qmstart", "qmsuspend"]}])
def test_a_hibernated_guest_only_gets_a_version_of_the_same_hibernation(tasks):
    present, backup = ({VM: vm(lock="suspended", vmstate=SECOND, memory=x)} for x in (5, 6))
    assert bool(restored(present, backup, tasks=tasks)[1].changes) == (not tasks)


def test_a_guest_of_a_renamed_host_is_not_called_restored():
    _, plan = restored({}, {"nodes/old/lxc/100.conf": ROOT})
    assert reasons(plan.failures) == {"not_a_member"}


def test_a_lost_guest_returns_with_its_newer_disk_although_its_last_revision_has_a_typo():
    def read(files):
        found = {x: text.split(b"\n") for x, text in files.items()}
        return {
            path: [Complaint(n, "no integer") for n, line in enumerate(lines, 1) if b"2O" in line]
            for path, lines in found.items()
        }

    last = vm(memory="2O48", scsi1=SECOND)
    facts = {"guests": {100: past(VM, last)}, "volumes": [DISK, SECOND], "read": read}
    files, plan = restored({}, {VM: vm()}, "100", **facts)
    assert (files[VM], reasons(plan.failures)) == (last, {"still_damaged"})
    assert advised(plan) == ["restore --only memory B 100"]


def test_a_guest_keeps_its_disks_in_their_slots_although_another_file_is_a_copy_of_it():
    copy, moved = VM.replace("100", "103"), vm(scsi3=SECOND)
    history = {103: past(copy, another_vm(103))}
    facts = {"guests": history, "volumes": [DISK, SECOND, "tank:vm-103-disk-0"]}
    _, plan = restored({VM: moved, copy: moved}, {VM: vm(ide1=SECOND)}, **facts)
    assert (plan.changes, advised(plan)[0]) == ([], f"undo --before 7 /etc/pve/{copy}")


def test_no_undo_is_advised_that_would_drop_a_disk():
    facts = {"guests": {100: past(VM, vm(memory=5))}, "volumes": [DISK, SECOND]}
    _, plan = restored({VM: vm(memory=5, sata0=SECOND)}, {VM: vm()}, "100", **facts)
    assert advised(plan) == ["restore --only memory B 100"]


def test_a_mistyped_storage_is_corrected():
    present = {VM: vm(scsi0="tnak:vm-100-disk-0,size=8G")}
    files, plan = restored(present, {VM: vm()}, "100", volumes=[DISK], offline=["tnak"])
    assert (files[VM], plan.failures) == (vm(), [])
    facts = {"keys": ["scsi0"], "volumes": [DISK], "offline": ["tnak"]}
    files, plan = restored(present, {VM: vm()}, "100", **facts)
    assert (files[VM], plan.failures) == (vm(), [])


@pytest.mark.parametrize("has_history", [False, True])
def test_one_command_repairs_the_guests_of_one_accident(has_history):
    other = "nodes/pve/qemu-server/101.conf"
    backup = {VM: vm(), other: another_vm(101)}
    truth = {VM: vm(sections=SNAPSHOT), other: another_vm(101, cores=2, sections="\n[a]\n")}
    present = {path: text.replace("512", "5120") for path, text in truth.items()}
    pasts = {100: past(VM, truth[VM], action=1), 101: past(other, truth[other], action=1)}
    pasts[101] = replace(pasts[101], changed=8)
    _, plan = restored(present, backup, guests=pasts if has_history else {})
    undo = f"undo --before 7 /etc/pve/{VM} /etc/pve/{other}"
    assert advised(plan) == [undo if has_history else "restore --only cores,memory B 100 101"]


def test_an_edit_of_a_named_later_guest_is_left_to_undo():
    present = {CT: ROOT.replace("512", "5")}
    _, plan = restored(present, {VM: vm()}, "100", guests={100: past(CT, ROOT)})
    assert advised(plan) == [f"undo --before 7 /etc/pve/{CT}"]


def test_a_snapshot_that_is_cut_off_is_left_to_undo():
    whole = vm(sections=SNAPSHOT)
    _, plan = restored({VM: whole[:-12]}, {VM: vm()}, "100", guests={100: past(VM, whole)})
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


def test_a_newer_guest_that_the_same_command_has_changed_is_left_to_undo():
    other = "nodes/pve/qemu-server/101.conf"
    pasts = {100: past(VM, vm(), action=1), 101: past(other, another_vm(101), action=1)}
    present = {VM: vm(memory=5), other: another_vm(101, memory=5)}
    files, plan = restored(present, {VM: vm()}, guests=pasts)
    assert (files[VM], advised(plan)) == (vm(), [f"undo --before 7 /etc/pve/{other}"])


def test_no_keys_are_offered_for_a_file_that_would_have_no_disk():
    _, plan = restored({CT: "onboot: 1\n"}, {CT: ROOT}, "100", volumes=[])
    assert advised(plan) == ["restore --exact --dry-run B 100"]


def test_a_uuid_that_is_cut_off_is_no_other_identity():
    files, plan = restored({VM: vm()[:-9]}, {VM: vm()}, "100")
    assert (files[VM], plan.failures) == (vm(), [])


def test_a_saved_copy_of_another_guest_does_not_duplicate_its_mac_address():
    other = {"nodes/pve/qemu-server/101.conf": another_vm(101)}
    present, saved = other | {VM: vm()}, other | {VM: another_vm(101)}
    _, plan = restored(present, saved, "100", keys=["net0"], is_single_file=True)
    assert (plan.changes, reasons(plan.failures)) == ([], {"duplicate_identity"})
    history = {100: past(VM, vm(sections=SNAPSHOT, lock=None))}
    _, plan = restored(present, saved, "100", guests=history, is_single_file=True)
    assert not any("--only" in each for each in advised(plan))


def test_the_plan_does_not_say_that_a_revision_drops_its_own_volume():
    facts = {"guests": {100: past(VM, vm(sata0=SECOND))}, "volumes": [DISK, SECOND]}
    _, plan = restored({}, {VM: vm()}, "100", **facts)
    assert "note: the backup's version is not used: volumes or snapshots would" in said_by(plan)


@pytest.mark.parametrize(
    ("sections", "tasks", "is_outdated"),
    [
        (SNAPSHOT, ["qmdelsnapshot", "qmsnapshot"], True),
        ("", ["qmsnapshot"], True),
        ("", ["qmdelsnapshot", "qmsnapshot"], True),
        ("", ["resize"], True),
        ("", ["qmsnapshot", "qmdelsnapshot"], False),
        (SNAPSHOT, ["qmstart", "vzdump"], False),
    ],
)
def test_without_a_history_the_task_log_shows_that_snapshots_have_changed(
    sections, tasks, is_outdated
):
    files, plan = restored(
        {}, {VM: vm(sections=sections)}, "100", volumes=[DISK], tasks={100: tasks}
    )
    assert (VM not in files, bool(plan.failures)) == (is_outdated, is_outdated)


def test_a_lost_guest_returns_although_an_earlier_one_with_its_vmid_was_destroyed():
    later = another_vm()
    facts = {"guests": {100: past(VM, later, created=5)}, "tasks": {100: ["qmdestroy"]}}
    files, _ = restored({}, {VM: vm()}, "100", volumes=[DISK], **facts)
    assert files[VM] == later


def test_an_exact_restore_warns_of_a_newer_snapshot_that_an_accident_took():
    history = {100: past(VM, vm(sections=SNAPSHOT))}
    present = {VM: "onboot: 1\n"}
    files, plan = restored(present, {VM: vm()}, "100", guests=history, is_exact=True)
    assert (files[VM], plan.failures) == (vm(), [])
    assert "warning: the last change also affected" in said_by(plan)


def test_the_next_command_is_planned_with_the_storages_as_the_restore_leaves_them():
    present = {VM: vm(), "storage.cfg": STORAGES.replace("pool tank", "poolx tank")}
    facts = {"volumes": [], "offline": ["tank"], "planned": [DISK, SECOND]}
    history = {100: past(VM, vm(scsi1=SECOND))}
    _, plan = restored(present, {VM: vm()}, "100", "storage.cfg", guests=history, **facts)
    assert advised(plan) == [f"undo --before 7 /etc/pve/{VM}"]


@pytest.mark.parametrize(("tasks", "returns"), [([], True), (["qmdelsnapshot"], False)])
def test_without_a_history_an_overwritten_guest_returns_like_a_lost_one(tasks, returns):
    whole = vm(virtio8="/dev/disk/by-id/a", sections=SNAPSHOT)
    facts = {"volumes": [DISK], "tasks": {100: tasks}}
    files, plan = restored({VM: "onboot: 1\n"}, {VM: whole}, "100", **facts)
    assert (files[VM] == whole, not plan.failures) == (returns, returns)
    assert ("the only known version" in said_by(plan)) == returns
