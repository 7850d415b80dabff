"""What does not work in a tree is damage, and what people leave on purpose is not."""

import pytest

from pmxcfs.core.pve.answers import Complaint, Volume
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.check.present import Evidence, PresentTree
from pmxcfs.tools.wording.text import argument_of, sentence_of

VM, OTHER, CT = (
    "nodes/a/qemu-server/100.conf",
    "nodes/a/qemu-server/101.conf",
    "nodes/a/lxc/200.conf",
)
KEY, CERTIFICATE = "nodes/a/pve-ssl.key", "nodes/a/pve-ssl.pem"
THIN = "lvmthin: thin\n\tvgname pve\n\tthinpool data\n\tcontent images,rootdir\n"
NFS = "nfs: nas\n\tserver nas\n\texport /x\n\tcontent backup\n"
JOB = "vzdump: nightly\n\tstorage nas\n\tvmid 100\n"


def vm(vmid, more=""):
    disk = f"scsi0: thin:vm-{vmid}-disk-0,size=8G"
    return f"boot: order=scsi0;ide2\n{disk}\nsmbios1: uuid=0-{vmid}\n{more}"


HEALTHY = {
    "storage.cfg": f"{THIN}\n{NFS}",
    VM: vm(100),
    OTHER: vm(101),
    CT: "rootfs: thin:vm-200-disk-0,size=8G\n",
    "jobs.cfg": JOB,
    "ha/resources.cfg": "vm: 100\n\tstate started\n",
    "user.cfg": "user:ann@pve:1:0::::::\n",
    "priv/shadow.cfg": "ann:hash:\n",
    "firewall/cluster.fw": "[group web]\nIN ACCEPT\n",
    "firewall/101.fw": "[RULES]\nGROUP web\n",
    KEY: "pair 1",
    CERTIFICATE: "pair 1",
}
VOLUMES = {f"thin:vm-{vmid}-disk-0": Volume(vmid) for vmid in (100, 101, 200, 999)}


def tree_with(changes, volumes=VOLUMES, **evidence):
    files = {
        x.encode(): text.encode() for x, text in (HEALTHY | changes).items() if text is not None
    }

    def read(texts):
        return {x: [Complaint(2, "unknown")] * (b"garbage" in text) for x, text in texts.items()}

    inventory = Inventory(lambda _node, storage: volumes if storage == b"thin" else None, "a")
    context = Context(inventory, {"a", "b"}, read=read)
    return PresentTree(files, Evidence(context, lambda x: x * x.startswith(b"pair"), **evidence))


def found(tree):
    assert all(sentence_of(each.decision) for each in tree.damage())
    return {
        (argument_of(each.unit), each.harm.name, argument_of(each.causes[0]))
        for each in tree.damage()
    }


UNUSUAL = {
    "nothing": {},
    "a missing unused disk": {VM: vm(100, "unused0: gone:vm-100-disk-7\nunused1: thin:vm-1-x\n")},
    "an orphaned volume": {OTHER: "smbios1: uuid=0-101\nboot: order=net0\n"},
    "a shared disk": {OTHER: vm(101, "scsi1: thin:vm-100-disk-0,shared=1\n")},
    "a second configuration for one disk": {"nodes/a/qemu-server/102.conf": vm(100)},
    "a restored twin": {OTHER: vm(101).replace("0-101", "0-100")},
    "a device of the host": {VM: vm(100, "scsi1: /dev/disk/by-id/ata-x:1,size=1T\n")},
    "a bind mount": {CT: HEALTHY[CT] + "mp0: /tank,mp=/mnt\n"},
    "a cloud-init disk that is made at the start": {VM: vm(100, "ide2: thin:vm-100-cloudinit\n")},
    "a bridge of the host": {VM: vm(100, "net0: virtio=BC:24:11:00:00:01,bridge=br7\n")},
    "a hibernated guest": {VM: vm(100, "lock: suspended\n")},
    "a guest that is being created": {"nodes/a/lxc/300.conf": "lock: create\n"},
    "an old snapshot": {VM: vm(100, "\n[old]\nscsi0: gone:vm-100-disk-0\nsnaptime: 1\n")},
    "a guest of a former node": {"nodes/z/lxc/300.conf": "rootfs: gone:vm-300-disk-0\n"},
    "a job for a guest that is gone": {"jobs.cfg": JOB.replace("100", "100,555")},
    "a disabled job": {"jobs.cfg": "vzdump: old\n\tstorage gone\n\tenabled 0\n"},
    "a storage that a script enables": {"storage.cfg": f"{THIN}\n{NFS}\tdisable\n"},
    "two names for one directory": {"storage.cfg": f"{THIN}\n{NFS}\n{NFS.replace(': nas', ': b')}"},
    "a permission for a future guest": {
        "user.cfg": HEALTHY["user.cfg"] + "acl:1:/vms/7:ann@pve:A:"
    },
    "a custom certificate whose key is elsewhere": {"nodes/a/pveproxy-ssl.pem": "pair 7"},
    "a snippet without that content type": {VM: vm(100, "hookscript: nas:snippets/hook.pl\n")},
    "addresses in a firewall": {"firewall/100.fw": "[RULES]\nIN DROP -source fe80::1,10.0.0.1\n"},
    "CRLF": {"storage.cfg": HEALTHY["storage.cfg"].replace("images,rootdir", "images,rootdir\r")},
}


@pytest.mark.parametrize("name", UNUSUAL)
def test_what_people_leave_on_purpose_is_no_damage(name):
    assert found(tree_with(UNUSUAL[name])) == set()


DAMAGED = [
    ({"storage.cfg": THIN}, "jobs.cfg:nightly", "REFERENCE_BROKEN", "storage.cfg:nas"),
    ({VM: vm(100).replace("thin:", "thinx:")}, "100", "CANNOT_START", "storage.cfg:thinx"),
    ({VM: vm(100).replace("disk-0", "disk-9")}, "100", "VOLUME_MISSING", "100"),
    ({VM: vm(100, "hostpci0: mapping=gpu\n")}, "100", "CANNOT_START", "mapping/pci.cfg"),
    (
        {"storage.cfg": f"{THIN}\n{NFS.replace('backup', 'iso')}"},
        "jobs.cfg:nightly",
        "REFERENCE_BROKEN",
        "storage.cfg:nas",
    ),
    ({VM: None}, "ha/resources.cfg:100", "HA_WITHOUT_GUEST", "100"),
    ({VM: ""}, "100", "EMPTY", "100"),
    ({VM: "onboot: 1\n"}, "100", "FRAGMENT", "100"),
    ({VM: "boot: order=scsi0\nsmbios1: uuid=0-100\n"}, "100", "FRAGMENT", "100"),
    ({CT: "onboot: 1\n"}, "200", "FRAGMENT", "200"),
    ({VM: vm(101)}, "100", "COPY", "100"),
    ({VM: vm(100, "garbage\n")}, "100", "INVALID", "100"),
    ({"user.cfg": ""}, "user.cfg", "USERS_MISSING", "user.cfg"),
    ({"user.cfg": None, "priv/shadow.cfg": None}, "user.cfg", "USERS_MISSING", "user.cfg"),
    ({"firewall/cluster.fw": ""}, "firewall/101.fw", "REFERENCE_BROKEN", "firewall/cluster.fw"),
    ({KEY: None}, KEY, "KEY_MISSING", KEY),
    ({KEY: ""}, KEY, "KEY_MISSING", KEY),
    ({CERTIFICATE: "text"}, CERTIFICATE, "KEY_UNREADABLE", CERTIFICATE),
    ({KEY: "pair 2"}, KEY, "KEY_MISMATCH", KEY),
]


@pytest.mark.parametrize(("changes", "unit", "harm", "cause"), DAMAGED)
def test_damage_is_named_and_the_earlier_version_repairs_it(changes, unit, harm, cause):
    tree = tree_with(changes)
    assert found(tree) == {(unit, harm, cause)}
    [damage], healthy = tree.damage(), tree_with({})
    assert any(
        tree.is_repaired_by(damage, each, healthy.path_of(each), text)
        for each in damage.causes
        if (text := healthy.text_of(each))
    )


def test_a_lost_storage_is_the_cause_for_all_its_guests():
    guests = {(x, "CANNOT_START", "storage.cfg:thin") for x in ("100", "101", "200")}
    assert found(tree_with({"storage.cfg": NFS})) == guests


def test_an_emptied_file_is_the_cause_and_only_a_version_with_the_entry_repairs_it():
    tree = tree_with({"storage.cfg": "\n"})
    assert {cause for _, _, cause in found(tree)} == {"storage.cfg"}
    damage = tree.damage()[0]
    versions = (THIN, NFS, THIN + "\tdisable\n")
    repairs = [tree.is_repaired_by(damage, *2 * [b"storage.cfg"], x.encode()) for x in versions]
    assert repairs == [True, False, False]


@pytest.mark.parametrize(
    "earlier",
    [vm(101), vm(100), vm(100).replace("thin", "typo")],
    ids=["another guest's", "an outdated one", "a mistyped one"],
)
def test_a_lost_disk_is_not_replaced_by_another(earlier):
    moved = vm(100).replace("disk-0", "disk-1") + "unused0: thin:vm-100-disk-0\n"
    tree = tree_with({VM: moved})
    [damage] = tree.damage()
    assert not tree.is_repaired_by(damage, 100, VM.encode(), earlier.encode())


def test_a_mistyped_storage_does_not_repair_a_lost_disk():
    tree = tree_with({}, volumes={x: y for x, y in VOLUMES.items() if y.vmid != 100})
    [damage] = tree.damage()
    mistyped = vm(100).replace("thin", "typo")
    assert not tree.is_repaired_by(damage, 100, VM.encode(), mistyped.encode())


def test_a_line_of_cron_is_not_printed():
    tree = tree_with({"vzdump.cron": "0 1 * * * root PBS_PASSWORD=x vzdump 100 --storage gone\n"})
    assert found(tree) == {("vzdump.cron", "REFERENCE_BROKEN", "storage.cfg:gone")}


def test_a_storage_without_an_answer_has_lost_no_volume():
    tree = tree_with({}, volumes=None)
    assert (found(tree), tree.unlisted_storages()) == (set(), {b"thin": {"a"}})


def test_a_lock_is_only_damage_without_its_task():
    locked = {VM: vm(100, "lock: snapshot\n")}
    assert found(tree_with(locked)) == set()
    assert found(tree_with(locked, stale_locks={100})) == {("100", "STALE_LOCK", "100")}


@pytest.mark.parametrize(
    ("changes", "earlier"),
    [
        ({VM: vm(100, "scsi1: thin:vm-100-disk-1\n")}, vm(100)),
        ({VM: vm(100, "scsi1: gone:vm-100-disk-1\n")}, vm(100)),
        ({VM: ""}, "onboot: 1\n"),
        ({VM: ""}, "lock: create\n"),
        ({VM: None}, vm(100).replace("disk-0", "disk-9")),
    ],
    ids=[
        "drops the disk",
        "drops the disk of a lost storage",
        "is damaged too",
        "is locked",
        "has no disk",
    ],
)
def test_a_version_that_only_hides_the_damage_is_no_repair(changes, earlier):
    tree = tree_with(changes)
    [damage] = tree.damage()
    assert not tree.is_repaired_by(damage, 100, VM.encode(), earlier.encode())


@pytest.mark.parametrize("is_there", [True, False])
def test_a_storage_is_only_pointed_back_if_its_volumes_are_there(is_there):
    elsewhere = Inventory(lambda _node, _storage: VOLUMES if is_there else {})
    tree = tree_with({}, volumes={}, inventory_of=lambda _entry: elsewhere)
    damage = tree.damage()[0]
    earlier = THIN.replace("data", "old").encode()
    assert tree.is_repaired_by(damage, damage.causes[1], b"storage.cfg", earlier) == is_there


def test_volumes_are_abandoned_if_no_guest_has_their_vmid_or_names_them():
    assert tree_with({}).abandoned_volumes() == {999: {"thin:vm-999-disk-0"}}
    assert tree_with({VM: vm(100, "scsi1: thin:vm-999-disk-0\n")}).abandoned_volumes() == {}


def test_a_storage_that_does_not_allow_a_disk_is_repaired_by_a_version_that_does():
    disk = "thin:vm-100-disk-1.qcow2"

    def volumes_for(entry):
        return VOLUMES | {disk: Volume(100, is_unsupported=b"volume-chain" not in entry)}

    def inventory_of(entry):
        return Inventory(lambda _node, _storage: volumes_for(entry))

    changes = {VM: vm(100, f"scsi1: {disk}\n")}
    tree = tree_with(changes, volumes_for(b""), inventory_of=inventory_of)
    assert found(tree) == {("100", "FORMAT_UNSUPPORTED", "storage.cfg:thin")}
    [damage] = tree.damage_in({b"storage.cfg"})
    for option, repairs in (("snapshot-as-volume-chain", True), ("saferemove", False)):
        entry = f"{THIN}\t{option} 1\n".encode()
        assert tree.is_repaired_by(damage, damage.causes[0], b"storage.cfg", entry) == repairs
