"""The real commands get the cases right in which earlier releases did harm, with each daemon."""

import json
import os
from dataclasses import dataclass, field, replace

import pytest

from tests.oracle import facts, runs
from tests.oracle.cluster_steps import TARGET
from tests.oracle.test_replay import setup_for

pytestmark = pytest.mark.needs("root", "namespaces", "fuse")

VM, OTHER = (f"nodes/node1/qemu-server/{vmid}.conf" for vmid in (100, 101))
CT = "nodes/node1/lxc/102.conf"
DISK, SECOND, SUBVOLUME = "thin:vm-100-disk-0", "thin:vm-100-disk-1", "boxes:subvol-102-disk-0"
LUN, THICK = "san:0.0.1.scsi-36001", "thick:vm-100-disk-0"

POOLS = {
    "thin": ("lvmthin", "vgthin"),
    "thick": ("lvm", "vgthick"),
    "boxes": ("zfspool", "boxpool"),
    "san": ("iscsi", TARGET),
}
THIN = "lvmthin: thin\n\tthinpool data\n\tvgname vgthin\n\tcontent images\n\n"
BOXES = "zfspool: boxes\n\tpool boxpool\n\tcontent rootdir\n\n"
STORAGES = (
    f"{THIN}lvm: thick\n\tvgname vgthick\n\tcontent images\n\n"
    f"iscsi: san\n\tportal 192.0.2.1\n\ttarget {TARGET}\n\tcontent images\n\n{BOXES}"
)
WITH_ROOTDIR = STORAGES.replace("images", "images,rootdir", 1)
PRUNED = STORAGES.replace("images\n", "images\n\tprune-backups keep-last=9\n", 1)

ROOT = "user:root@pam:1:0::::::\n"
ANN = "user:ann@pve:1:0:::::x:\n"
LOGINS = {
    "user.cfg": f"{ANN}token:ann@pve!ci:0:1::\n{ROOT}",
    "priv/shadow.cfg": "ann:$5$hash:\n",
    "priv/token.cfg": "ann@pve!ci secret\n",
    "priv/tfa.cfg": json.dumps({"users": {"ann@pve": {"totp": [1]}}}),
}
NO_LOGINS = dict.fromkeys(LOGINS, "") | {"user.cfg": ROOT, "priv/tfa.cfg": '{"users": {}}'}
MATCHER = "matcher: m\n\tmatch-field exact:type=vzdump\n\tmatch-severity error\n\tmode any\n"
JOB = "vzdump: job\n\tschedule 1:00\n\tall 1\n"
CRON = "0 2 * * * root vzdump --all 1\n"
RULE = "node-affinity: {}\n\tnodes node1\n\tresources {}\n\n".format


def vm(identity=1, **settings):
    usual = {"memory": 512, "scsi0": DISK, "smbios1": f"uuid={identity:08}-0000-0000-0000-{0:012}"}
    lines = sorted((usual | settings).items())
    return "".join(f"{key}: {value}\n" for key, value in lines if value is not None)


def container(volume=SUBVOLUME):
    return f"arch: amd64\nrootfs: {volume}\n"


@dataclass
class Case:
    """Files are saved in steps after the backup. Afterwards, only `written` may have changed."""

    steps: list
    command: str
    status: int
    written: dict = field(default_factory=dict)
    backup: dict = field(default_factory=dict)
    volumes_then: tuple = (DISK,)
    volumes: tuple = (DISK,)
    offline: tuple = ()


SLOTS = ("ide0", "sata0", "scsi1", "virtio0", "efidisk0", "tpmstate0", "unused0")
CASES = {
    "settings that depend on each other": Case(
        [{VM: vm(machine="q35", hostpci0="0000:01:00,pcie=1", memory=x)} for x in (512, 51)],
        "restore latest 100", 0, {VM: vm()},
    ),
    "a matcher": Case(
        [{"notifications.cfg": "matcher: m\n\tmatch-severity error\n\tmode all\n"}],
        "restore latest notifications.cfg", 0, {"notifications.cfg": MATCHER},
        backup={"notifications.cfg": MATCHER},
    ),
    "a last line that was removed on purpose": Case(
        [{VM: vm() + "virtio1: /dev/a\nvirtio2: /dev/b\n"}, {VM: vm() + "virtio1: /dev/a\n"}],
        "restore --rollback latest", 1,
    ),
    "the references of a reused VMID": Case(
        [{VM: None, "user.cfg": f"{ROOT}pool:p::::\n", "jobs.cfg": JOB}, {VM: vm(2)}],
        "restore --rollback latest", 1,
        backup={
            "user.cfg": f"{ROOT}pool:p::100::\nacl:1:/vms/100:root@pam:NoAccess:\n",
            "jobs.cfg": f"{JOB}\texclude 100\n",
        },
    ),
    "a disk that has moved to a LUN": Case(
        [{VM: vm(scsi0=LUN)}, {VM: vm(scsi0=LUN, memory=51)}],
        "restore latest 100", 1, volumes=(DISK, LUN),
    ),
    "a lost guest on a LUN": Case(
        [{VM: None}], "restore latest 100", 0, {VM: vm(scsi0=LUN)},
        backup={VM: vm(scsi0=LUN)}, volumes_then=(LUN,), volumes=(LUN,),
    ),
    "a disk that has moved to an offline storage": Case(
        [{VM: vm(scsi0=THICK)}], "restore --rollback latest", 1,
        volumes=(DISK, THICK), offline=("vgthick",),
    ),
    "a lost container on a pool with only rootdir": Case(
        [{CT: None}], "restore --rollback latest", 0, {CT: container()},
        backup={CT: container()}, volumes_then=(DISK, SUBVOLUME), volumes=(DISK, SUBVOLUME),
    ),
    "a content type that a newer container needs": Case(
        [{"storage.cfg": WITH_ROOTDIR, CT: container("thin:vm-102-disk-0")}],
        "restore latest storage.cfg", 1, volumes=(DISK, "thin:vm-102-disk-0"),
    ),
    "a guest in a newer HA rule": Case(
        [{"ha/rules.cfg": RULE("a", "vm:101") + RULE("b", "vm:100")}],
        "restore --rollback latest", 1,
        backup={
            OTHER: vm(2, scsi0=None),
            "ha/resources.cfg": "vm: 100\n\nvm: 101\n",
            "ha/rules.cfg": RULE("a", "vm:100,vm:101"),
        },
    ),
    "a revoked token and a disabled user": Case(
        [{"user.cfg": ANN.replace(":1:", ":0:") + ROOT, "priv/token.cfg": ""}],
        "restore --rollback latest", 1, backup=LOGINS,
    ),
    "a deleted user": Case([NO_LOGINS], "restore latest user.cfg", 1, backup=LOGINS),
    "a deleted user that is named": Case(
        [NO_LOGINS], "restore latest user.cfg:ann@pve", 0, LOGINS, backup=LOGINS
    ),
    "a rotated key and a newer job": Case(
        [{"acme/app.key": "new", "vzdump.cron": CRON + CRON.replace("2", "3")}],
        "restore --rollback latest", 1, backup={"acme/app.key": "old", "vzdump.cron": CRON},
    ),
    "an old orphan": Case(
        [{VM: None}], "restore latest 100", 0, {VM: vm()},
        volumes_then=(DISK, SECOND), volumes=(DISK, SECOND),
    ),
    "what Proxmox writes or reads": Case(
        [
            {VM: vm(boot="") + "running-nets-host-mtu:\n\n[special:cloudinit]\n"},
            {OTHER: vm(2, scsi0=None).replace("\n", "\r\n"), "jobs.cfg": JOB.rstrip()},
            {CT: container() + "lxc.environment.runtime: A=b\n"},
        ],
        "restore --rollback latest", 0, backup={VM: None}, volumes=(DISK, SUBVOLUME),
    ),
    "one storage": Case(
        [{"storage.cfg": PRUNED.replace(BOXES, "")}],
        "restore latest storage.cfg:boxes", 0, {"storage.cfg": PRUNED},
    ),
    **{
        f"a newer disk in {slot}": Case(
            [{VM: vm(memory=51, **{slot: SECOND})}], "restore latest 100", 1, volumes=(DISK, SECOND)
        )
        for slot in SLOTS
    },
}  # fmt: skip

NEWER_CONTAINER = [{CT: container()}, {CT: None}]
WITH_HISTORY = {
    "a lost container that is newer than the backup": Case(
        NEWER_CONTAINER, "restore --rollback latest", 0, {CT: container()},
        volumes=(DISK, SUBVOLUME),
    ),
    "the undo of a deleted disk": Case(
        [{VM: vm(sata0=SECOND)}, {VM: vm()}], f"undo /etc/pve/{VM}", 1
    ),
    "the undo of a new disk": Case(
        [{VM: vm(sata0=SECOND)}], f"undo /etc/pve/{VM}", 1, volumes=(DISK, SECOND)
    ),
    "the undo of a guest without its volumes": Case(
        [{VM: None}], f"undo /etc/pve/{VM}", 1, volumes=()
    ),
    "a guest that was removed with its disk, whose storage is offline": Case(
        [{VM: None}], "restore --rollback latest", 1, volumes=(), offline=("vgthin",)
    ),
    "a last job that was deleted": Case(
        [{"jobs.cfg": JOB}, {"jobs.cfg": ""}], "restore --rollback latest", 1
    ),
}  # fmt: skip
WITHOUT_HISTORY = {
    "a lost guest whose storage is offline": Case(
        [{VM: None}], "restore latest 100", 1, volumes=(), offline=("vgthin",)
    ),
    "a lost container that is newer than the backup": Case(
        NEWER_CONTAINER, "restore --rollback latest", 1, volumes=(DISK, SUBVOLUME)
    ),
}


def storage_state(volumes, offline=()):
    listings = {place: {} for _, place in POOLS.values()}
    for volume in volumes:
        storage, name = volume.split(":")
        vmid = 0 if storage == "san" else int(name.split("-")[1])
        listings[POOLS[storage][1]][name] = {"size": 2**20, "vmid": vmid, "ctime": 1}
    pools = {place: {"kind": kind, "volumes": listings[place]} for kind, place in POOLS.values()}
    common = {"identities": {}, "complaints": {}}
    return common | {"volumes": listings, "pools": pools, "offline": offline}


def recording_of(seed, case):
    first = {"storage.cfg": STORAGES, VM: vm()} | case.backup
    saves = [{path: text for path, text in first.items() if text is not None}, *case.steps]
    *steps, last = (
        {"description": "", "program": "script", "task": None, "changes": [*files.items()]}
        for files in saves
    )
    accident = {"step": last, "changes": last["changes"], "rejected": [], "complaints": {}}
    return {
        "seed": seed,
        "nodes": ["node1"],
        "steps": steps,
        "backup": storage_state(case.volumes_then) | {"steps": 1},
        "truth": storage_state(case.volumes, case.offline),
        "running": [],
        "accident": accident | {"restore": [*case.command.split(), "--yes"], "prefers_undo": False},
    }


@pytest.mark.parametrize(
    "has_proxmox", [False, pytest.param(True, marks=pytest.mark.needs("perl"))]
)
@pytest.mark.parametrize(
    "facts_from", ["history", pytest.param("C daemon", marks=pytest.mark.needs("reference"))]
)
def test_each_case_has_its_correct_result(facts_from, has_proxmox, tmp_path):
    cases = CASES | (WITH_HISTORY if facts_from == "history" else WITHOUT_HISTORY)
    recordings = [recording_of(*each) for each in enumerate(cases.values())]
    for recording in recordings:
        (tmp_path / f"{recording['seed']}.json").write_text(json.dumps(recording))
    folder = tmp_path / "results"
    folder.mkdir()
    library = os.environ["PVE_PERL_LIB"] if has_proxmox else None
    setup = replace(setup_for(facts_from), perl_library=library)

    runs.run(setup, range(len(cases)), tmp_path, folder)

    wrong = []
    for recording, (name, case) in zip(recordings, cases.items(), strict=True):
        attempt = json.loads((folder / f"{recording['seed']}.json").read_text())["attempts"][0]
        damaged = facts.tree_after([*recording["steps"], recording["accident"]])
        if (attempt["status"], attempt["tree"]) != (case.status, damaged | case.written):
            wrong.append(f"{name}: status {attempt['status']}\n{attempt['output']}")
    assert not wrong, "\n".join(wrong)
