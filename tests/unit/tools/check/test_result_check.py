"""The result check objects to each kind of harm, and names the unit that causes it."""

import pytest

from pmxcfs.core.pve.answers import Complaint, Dropped, Volume
from pmxcfs.core.three_way.files import ThreeTrees
from pmxcfs.tools.check import ACCEPTABLE, Context, Finding, check_result
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.merge.planning import plan_merge
from pmxcfs.tools.planner.decisions import EntryName, Kind
from pmxcfs.tools.planner.plan import FileChange, Snapshot
from pmxcfs.tools.restore.proposals.revert import plan_revert
from tests.support.scenes import merge

VM = b"nodes/n1/qemu-server/100.conf"
CT = b"nodes/n1/lxc/200.conf"
STORAGE = b"lvmthin: thin\n\tthinpool data\n\tvgname pve\n\tcontent images,rootdir\n\n"
DISK = "thin:vm-100-disk-0"
SECOND = "thin:vm-100-disk-1"
LUN = "san:0.0.1.scsi-36001"
BARE = b"memory: 512\nsmbios1: uuid=1\n"
GUEST = BARE + b"scsi0: thin:vm-100-disk-0,size=8G\n"
TREE = {b"storage.cfg": STORAGE + b"iscsi: san\n\ttarget t\n\tcontent images\n", VM: GUEST}
SLOTS = [
    "ide1",
    "sata5",
    "scsi30",
    "virtio15",
    "efidisk0",
    "tpmstate0",
    "unused3",
    "rootfs",
    "mp0",
    "vmstate",
]


def listing(*volumes, offline=()):
    def list_volumes(_node, storage):
        own = (each for each in volumes if each.encode().startswith(storage + b":"))
        found = {x: Volume(int(x.split("-")[1]) if ":vm-" in x else None, 0) for x in own}
        return None if storage in offline else found

    return list_volumes


def having(*volumes, offline=(), recorded=None):
    return Inventory(listing(*volumes, offline=offline), "n1", recorded)


def found(before, after, inventory=None, kind=Kind.WARNING, **context):
    """The arguments are changes to TREE. The plan's content comes from the tree after it."""
    old, new = ({k: v for k, v in (TREE | x).items() if v is not None} for x in (before, after))
    context = Context(inventory or having(DISK), {"n1"}, **{"origin": new} | context)
    return [(x.subject, x.reason) for x in check_result(old, new, context) if x.kind is kind]


@pytest.mark.parametrize("slot", SLOTS)
def test_a_volume_in_any_slot_is_only_dropped_if_it_is_absent(slot):
    more = {VM: GUEST + f"{slot}: {SECOND}\n".encode()}
    assert found(more, {}, having(DISK, SECOND)) == [(100, Finding.ASSET_LOST)]
    assert found(more, {}, having(offline=[b"thin"])) == [(100, Finding.ASSET_LOST)]
    assert found(more, {}, Inventory()) == [(100, Finding.ASSET_LOST)]
    assert found(more, {}) == []


@pytest.mark.parametrize("slot", SLOTS)
def test_a_volume_in_any_slot_only_returns_if_it_is_present(slot):
    more = {VM: GUEST + f"{slot}: {SECOND}\n".encode()}
    assert found({}, more, having(DISK, SECOND)) == []
    assert found({}, more) == [(100, Finding.ASSET_DELETED)]
    assert found({}, more, having(offline=[b"thin"])) == [(100, Finding.STORAGE_SILENT)]
    assert found({}, more, Inventory()) == []
    assert found({}, more, Inventory(), Kind.UNCHECKED) == [(100, Finding.STORAGE_NOT_ASKED)]


@pytest.mark.parametrize("disk", [LUN, "/dev/disk/by-id/ata-1", "local:iso/a.img"])
def test_a_disk_without_a_vmid_is_not_replaced_by_an_outdated_one(disk):
    moved = {VM: BARE + f"scsi0: {disk}\n".encode()}
    assert found(moved, {}, having(DISK, disk)) == [(100, Finding.ASSET_LOST)]


def test_a_volume_does_not_move_to_another_slot():
    assert found({VM: GUEST.replace(b"scsi0", b"sata0")}, {}) == [(100, Finding.VOLUME_MOVES)]


@pytest.mark.parametrize(
    ("text", "dropped", "returning"),
    [
        (b"\n[s]\nscsi0: thin:vm-100-disk-0\n", Finding.ASSET_LOST, Finding.ASSET_UNCONFIRMED),
        (b"\n[PENDING]\ncores: 2\n", Finding.PENDING_CHANGES, Finding.PENDING_CHANGES),
        (b"lock: suspended\n", Finding.LOCK_CHANGES, Finding.LOCK_CHANGES),
    ],
)
def test_snapshots_pending_changes_and_locks_stay_as_they_are(text, dropped, returning):
    more = {VM: GUEST + text}
    assert found(more, {}) == [(100, dropped)]
    assert found({}, more) == [(100, returning)]
    assert found({VM: None}, more) == []
    assert found({VM: b""}, more, last=more) == []
    assert found({VM: None}, {}, last=more) == [(100, dropped)]
    assert found(more, {}, is_newer=True) == found({}, more, is_newer=True) == []


@pytest.mark.parametrize(
    "text", [GUEST.replace(b"\n", b"\r\n"), GUEST.strip(), GUEST + b"boot: \n[special:cloudinit]\n"]
)
def test_other_spellings_are_the_same_guest_with_the_same_disks(text):
    assert found({VM: text}, {}) == found({}, {VM: text}) == []


def test_a_lost_guest_does_not_return_without_its_volumes():
    assert found({VM: None}, {}, having(), last={VM: GUEST}) == [(100, Finding.ASSET_DELETED)]
    offline = having(offline=[b"thin"])
    assert found({VM: None}, {}, offline, last={VM: GUEST}) == []
    for context in ({}, {"last": {VM: GUEST}, "unnamed": {100}}):
        assert found({VM: None}, {}, offline, **context) == [(100, Finding.STORAGE_SILENT)]


def test_only_a_volume_that_is_newer_than_the_backup_keeps_a_lost_guest_from_returning():
    lost = {VM: None}
    assert found(lost, {}, having(DISK, SECOND, recorded=listing(DISK, SECOND))) == []
    assert found(lost, {}, having(DISK, SECOND), Kind.EFFECT) == [(100, Finding.VOLUME_UNUSED)]
    for recorded in (listing(DISK), listing(offline=[b"thin"])):
        newer = having(DISK, SECOND, recorded=recorded)
        assert found(lost, {}, newer) == [(100, Finding.ASSET_LOST)]


def test_a_volume_of_a_later_guest_does_not_return():
    other = {b"nodes/n1/qemu-server/101.conf": b"smbios1: uuid=2\n"}
    old = {VM: GUEST + b"scsi1: thin:vm-101-disk-0\n"}
    inventory = having(DISK, "thin:vm-101-disk-0")
    assert found(other, other | old, inventory) == []
    assert found(other, other | old, inventory, origin=old) == [(100, Finding.VOLUME_OF_ANOTHER)]


def test_a_guest_keeps_its_identity_unless_its_file_is_a_copy_of_another():
    other = b"smbios1: uuid=2\nscsi0: thin:vm-100-disk-0\n"
    assert found({VM: other}, {}) == [(100, Finding.IDENTITY_CHANGES)]
    original = {b"nodes/n1/qemu-server/101.conf": other.replace(b"-100-", b"-101-")}
    copy = {VM: other.replace(b"-100-", b"-101-")}
    assert found(original | copy, original, having(DISK, "thin:vm-101-disk-0")) == []


def test_a_renumbered_guest_does_not_return_twice():
    renumbered = {b"nodes/n1/qemu-server/101.conf": GUEST}
    assert found(renumbered | {VM: None}, renumbered, origin=TREE, last={VM: GUEST}) == [
        (100, Finding.DUPLICATE_IDENTITY),
        (100, Finding.DUPLICATE_VOLUME),
    ]


@pytest.mark.parametrize("content", [b"images", b"images,rootdir\n\tnodes n2", b"vm-vol"])
def test_a_storage_stays_available_to_a_container(content):
    container = {CT: b"rootfs: thin:vm-200-disk-0\n", VM: None}
    old = container | {b"storage.cfg": STORAGE.replace(b"images,rootdir", content)}
    assert found(container, old) == [(EntryName(b"storage.cfg", b"thin"), Finding.STORAGE_TAKEN)]
    assert (
        found(container, container | {b"storage.cfg": STORAGE.replace(b"rootdir", b"ct-vol")}) == []
    )


@pytest.mark.parametrize(
    ("line", "path", "entry"),
    [
        (b"hostpci0: mapping=gpu,pcie=1\n", b"mapping/pci.cfg", b"gpu\n\tmap id=1:1,node=n1\n"),
        (b"cpu: custom-gpu\n", b"virtual-guest/cpu-models.conf", b"cpu-model: gpu\n"),
    ],
)
def test_a_reference_of_a_guest_is_checked_in_both_directions(line, path, entry):
    using = {VM: GUEST + line}
    assert found({}, using) == [(100, Finding.REFERENCE_BROKEN)]
    assert found({}, using | {path: entry}) == []
    assert found(using | {path: entry}, using) == [(EntryName(path, b"gpu"), Finding.STILL_NEEDED)]
    assert found({VM: None}, using, kind=Kind.EFFECT) == [(100, Finding.CANNOT_START)]


@pytest.mark.parametrize("setting", [b"vmid 101", b"storage thin", b"pool web", b"node n2"])
def test_a_job_does_not_get_a_reference_that_does_not_resolve(setting):
    job = b"vzdump: j\n\tenabled 1\n"
    assert found({b"jobs.cfg": job}, {b"jobs.cfg": job + b"\t" + setting}, origin=TREE) == [
        (EntryName(b"jobs.cfg", b"j"), Finding.REFERENCE_BROKEN)
    ]


def test_references_do_not_pass_to_a_later_guest_with_the_same_vmid():
    old = {
        b"user.cfg": b"pool:web::100::\nacl:1:/vms/100:ann@pve:PVEVMUser:\n",
        b"jobs.cfg": b"vzdump: j\n\tall 1\n\texclude 100\n",
        b"firewall/100.fw": b"[OPTIONS]\n",
    }
    assert found({}, old) == []
    assert {x for x, _ in found({}, old, origin=old | {VM: b"smbios1: uuid=0\n"})} == {
        EntryName(b"user.cfg", b"pool-of:100"),
        EntryName(b"user.cfg", b"acl:/vms/100:ann@pve:PVEVMUser"),
        EntryName(b"jobs.cfg", b"j"),
        b"firewall/100.fw",
    }


def test_a_job_keeps_a_later_guest():
    old, new = ({b"jobs.cfg": b"vzdump: j\n\t" + x, CT: b"a: 1\n"} for x in (b"vmid 100", b"all 1"))
    assert found(new, old) == []
    assert found(new, old, origin=TREE) == [
        (EntryName(b"jobs.cfg", b"j"), Finding.NEWER_GUEST_DROPPED)
    ]


def test_an_ha_resource_needs_its_guest():
    managed = {b"ha/resources.cfg": b"ct: 200\n\tstate started\n"}
    entry = EntryName(b"ha/resources.cfg", b"200")
    assert found({}, managed, last=managed) == [(entry, Finding.HA_WITHOUT_GUEST)]
    assert found(managed | {CT: b"a: 1\n"}, managed) == [(200, Finding.HA_WITHOUT_GUEST)]


def test_a_resource_does_not_get_two_node_affinity_rules():
    def rules(*names):
        text = b"".join(b"node-affinity: %b\n\tnodes n1\n\tresources vm:100\n\n" % x for x in names)
        return {b"ha/resources.cfg": b"vm: 100\n", b"ha/rules.cfg": text}

    assert found(rules(b"a"), rules(b"a", b"b"), origin=TREE | rules(b"b")) == [
        (EntryName(b"ha/rules.cfg", b"b"), Finding.RULES_CONFLICT)
    ]


def test_storages_neither_share_a_pool_nor_leave_their_volumes():
    twice = {b"storage.cfg": STORAGE.replace(b": thin", b": old") + STORAGE}
    assert found({}, twice, origin=TREE) == [
        (EntryName(b"storage.cfg", b"old"), Finding.DUPLICATE_STORAGE)
    ]
    elsewhere = {b"storage.cfg": STORAGE.replace(b"pve", b"ssd")}
    assert found(elsewhere, {}) == [(EntryName(b"storage.cfg", b"thin"), Finding.STORAGE_MOVES)]
    assert found(elsewhere, {}, having(offline=[b"thin"])) == []


@pytest.mark.parametrize(
    ("one", "other", "is_duplicate"),
    [
        (b"images", b"vm-vol", True),
        (b"ct-vol", b"rootdir", True),
        (b"vm-state", b"vm-vol", False),
        (b"images", b"ct-vol", False),
    ],
)
def test_a_content_type_includes_its_volume_types(one, other, is_duplicate):
    def storage(name, content):
        return STORAGE.replace(b"thin\n", name + b"\n").replace(b"images,rootdir", content)

    alone = {b"storage.cfg": storage(b"b", other) + STORAGE.replace(b"pve", b"ssd")}
    both = {b"storage.cfg": storage(b"a", one) + alone[b"storage.cfg"]}
    findings = [finding for _, finding in found(alone, both, origin=TREE)]
    assert findings == [Finding.DUPLICATE_STORAGE] * is_duplicate


def test_only_a_new_complaint_of_proxmox_is_an_objection_to_its_unit():
    def read(files):
        return {
            path: [Complaint(at, "bad") for at, x in enumerate(text.split(b"\n"), 1) if b"?" in x]
            for path, text in files.items()
        }

    bad = {VM: GUEST + b"?\n", b"storage.cfg": STORAGE + b"dir: d\n\tpath ?"}
    assert found({}, bad, read=read) == [
        (100, Finding.REJECTED),
        (EntryName(b"storage.cfg", b"d"), Finding.REJECTED),
    ]
    assert found(bad, bad | {VM: b"cores: 2\n" + bad[VM]}, read=read) == []
    unchecked = found({}, bad, Inventory(), Kind.UNCHECKED, read=lambda _: {})
    assert unchecked[-1:] == [(None, Finding.PARSER_NOT_ASKED)]
    unchecked = found({}, bad, kind=Kind.UNCHECKED, read=lambda _: {VM: []})
    assert unchecked == [(b"storage.cfg", Finding.NOT_PARSED)]


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize("is_added", [True, False])
def test_a_merge_takes_a_change_of_disks_unless_the_storage_contradicts_it(is_added, exists):
    texts = [GUEST, GUEST + f"sata1: {SECOND}\n".encode()][:: 1 if is_added else -1]
    path = f"{merge.GUESTS}/100.conf"
    base = merge.edited(
        merge.base(), merge.write("storage.cfg", STORAGE), merge.write(path, texts[0])
    )
    kept = merge.edited(base, merge.write(path, texts[1]))
    current = merge.edited(base, merge.write("priv/lock/a", ""))
    context = Context(having(DISK, SECOND) if exists else having(DISK))
    trees = ThreeTrees([base.tree], kept.tree, current.tree)
    plan, conflicts = plan_merge(trees, ask=lambda *_: context)
    assert (len(plan.changes), len(conflicts)) == ((1, 0) if is_added == exists else (0, 1))


def test_a_revert_does_not_remove_a_storage_that_a_later_guest_needs():
    origin = {b"storage.cfg": b"dir: local\n\tpath /a\n\n", VM: GUEST}
    restored = origin | {b"storage.cfg": origin[b"storage.cfg"] + STORAGE}
    changes = [FileChange(b"storage.cfg", origin[b"storage.cfg"], restored[b"storage.cfg"])]
    assert plan_revert(Snapshot(restored), changes, origin=origin).changes
    later = Snapshot(restored | {CT: b"rootfs: thin:vm-200-disk-0\n"})
    plan = plan_revert(later, changes, origin=origin)
    assert (plan.changes, [each.reason for each in plan.failures]) == ([], [Finding.STORAGE_TAKEN])


def test_a_revert_does_not_restore_a_volume_that_was_freed_since():
    origin = TREE | {VM: GUEST + f"sata1: {SECOND}\n".encode()}
    changes = [FileChange(VM, origin[VM], GUEST)]
    plan = plan_revert(Snapshot(TREE), changes, origin=origin, ask=lambda *_: Context(having(DISK)))
    assert (plan.changes, [each.reason for each in plan.failures]) == ([], [Finding.ASSET_DELETED])


def test_two_nvmeof_storages_do_not_use_one_subsystem():
    def storages(*subsystems):
        added = (b"\nnvmeof: n%d\n\tsubsysnqn %b\n" % each for each in enumerate(subsystems))
        return {b"storage.cfg": TREE[b"storage.cfg"] + b"".join(added)}

    duplicate = (EntryName(b"storage.cfg", b"n1"), Finding.DUPLICATE_STORAGE)
    assert found(storages(b"a"), storages(b"a", b"a"), origin={}) == [duplicate]
    assert found(storages(b"a"), storages(b"a", b"b"), origin={}) == []


def complaining(dropped):
    def read(files):
        return {
            path: [
                Complaint(at, "odd", dropped)
                for at, x in enumerate(text.split(b"\n"), 1)
                if b"?" in x
            ]
            for path, text in files.items()
        }

    return read


def test_a_warning_of_proxmox_is_a_note():
    parsers = {
        "read": lambda x: dict.fromkeys(x, ()),
        "read_warnings": complaining(Dropped.NOTHING),
    }
    odd = {VM: GUEST + b"old: ?\n"}
    assert found({}, odd, **parsers) == []
    assert found({}, odd, kind=Kind.NOTE, **parsers) == [(100, Finding.PARSER_WARNS)]


@pytest.mark.parametrize(
    ("present", "planned", "is_rejected"),
    [
        (None, GUEST + b"obsolete: ?\n", False),
        (GUEST, GUEST + b"obsolete: ?\n", True),
        (None, GUEST + b"scsi1: ?\n", True),
        (None, b"?\n", True),
    ],
)
def test_a_line_that_proxmox_drops_only_returns_with_a_missing_guest(present, planned, is_rejected):
    findings = found({VM: present}, {VM: planned}, read=complaining(Dropped.LINE))
    assert ((100, Finding.REJECTED) in findings) == is_rejected


@pytest.mark.parametrize(
    ("abilities", "is_in_source", "is_harm"),
    [({"qcow2"}, False, False), (set(), False, True), (set(), True, False), (None, True, True)],
)
def test_a_changed_storage_must_show_its_disks_as_before(abilities, is_in_source, is_harm):
    def inventory(own):
        volumes = {} if own is None else {DISK: Volume(100, 0, frozenset(own))}
        return Inventory(lambda *_: volumes, "n1")

    def inventory_of(text):
        assert b"new-option" not in text
        return inventory(abilities)

    present = {b"storage.cfg": TREE[b"storage.cfg"].replace(b"data\n", b"data\n\tnew-option 1\n")}
    origin = TREE if is_in_source else TREE | {VM: BARE}
    findings = found(present, {}, inventory({"qcow2"}), inventory_of=inventory_of, origin=origin)
    objection = (EntryName(b"storage.cfg", b"thin"), Finding.VOLUMES_AFFECTED)
    assert findings == ([objection] if is_harm else [])


def test_a_guest_stays_if_its_lock_is_out_of_reach_unless_its_file_is_missing():
    context = {"is_out_of_reach": "n1".__eq__}
    assert found({VM: GUEST + b"cores: 2\n"}, {}, **context) == [(100, Finding.LOCK_UNREACHABLE)]
    assert found({VM: None}, {}, **context) == []


@pytest.mark.parametrize("mask", [b"**********", b"HIDDEN", b"<redacted>"])
def test_a_mask_is_no_value(mask):
    assert found({}, {VM: GUEST + b"cipassword: %b\n" % mask}) == [(100, Finding.MASKED)]
    assert found({}, {VM: GUEST + b"#the password is %b\n" % mask}) == []


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        (GUEST.replace(b"thin:", b"nosuch:"), False),
        (GUEST + b"scsi1: nosuch:8\n", False),
        (GUEST + b"scsi1: lost:vm-100-disk-1\n", True),
        (BARE + b"scsi0: lost:vm-100-disk-1\nunused0: thin:vm-100-disk-0\n", True),
    ],
)
def test_damaged_text_is_no_newer_disk_but_one_on_a_lost_storage_is(text, is_kept):
    inventory = having(DISK, offline=[b"nosuch", b"lost"])
    assert ((100, Finding.ASSET_LOST) in found({VM: text}, {}, inventory)) == is_kept


def test_the_operator_can_let_two_guests_share_a_device_but_not_a_disk():
    for line, is_acceptable in (
        (b"scsi1: /dev/disk/by-id/a\n", True),
        (b"scsi1: thin:vm-100-disk-1\n", False),
    ):
        other = {b"nodes/n1/qemu-server/101.conf": line}
        after = other | {VM: GUEST + line}
        findings = found(other, after, having(DISK, SECOND), is_single_file=True)
        assert findings
        assert all(reason in ACCEPTABLE for _, reason in findings) == is_acceptable


def test_a_newer_volume_is_missed_in_a_file_that_is_cut_off():
    whole, inventory = {VM: GUEST + b"vmgenid: 1\n"}, having(DISK, SECOND, recorded=listing(DISK))
    assert found({}, whole, inventory) == [(100, Finding.ASSET_LOST)]
    assert found({VM: whole[VM].replace(b"512", b"5")}, whole, inventory) == []
