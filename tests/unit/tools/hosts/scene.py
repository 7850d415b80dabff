"""A single host with two storages, on which the tests plan restores."""

from pmxcfs.pve.answers import Volume
from pmxcfs.tools.plans.evidence import Observed, Past, Version, Writer
from pmxcfs.tools.plans.rollback import plan_rollback
from pmxcfs.tools.plans.selection import EVERYTHING, Selection
from tests.support.scenes.plans import applied, snapshot

VM, CT = "nodes/pve/qemu-server/100.conf", "nodes/pve/lxc/100.conf"
STORAGES = "zfspool: tank\n\tpool tank\n\nlvmthin: thin\n\tthinpool data\n\tvgname pve\n"
DISK = "tank:vm-100-disk-0"
GIB = 1 << 30


def vm(*, sections="", **settings):
    """Return a VM's file as Proxmox VE writes it. A setting of None is left out."""
    usual = {
        "cores": 1,
        "memory": 512,
        "meta": "creation-qemu=9.2.0,ctime=1700000000",
        "net0": "virtio=BC:24:11:00:00:01,bridge=vmbr0",
        "scsi0": f"{DISK},size=8G",
        "smbios1": "uuid=11111111-1111-1111-1111-111111111111",
    }
    lines = sorted((usual | settings).items())
    return "".join(f"{key}: {value}\n" for key, value in lines if value is not None) + sections


def another_vm(vmid=100, **settings):
    """Return the file of a VM with another identity."""
    identity = {
        "meta": f"creation-qemu=9.2.0,ctime=1800000{vmid}",
        "net0": f"virtio=BC:24:11:00:0{vmid // 100}:{vmid % 100:02},bridge=vmbr0",
        "scsi0": f"tank:vm-{vmid}-disk-0,size=8G",
        "smbios1": f"uuid=22222222-2222-2222-2222-222222222{vmid}",
    }
    return vm(**identity | settings)


def past(path, *texts, last=Writer.HAND, **facts):
    """Return a history in which Proxmox VE has written all versions but the last."""
    versions = [Version(text.encode(), Writer.PROXMOX) for text in texts]
    return Past([*versions[:-1], versions[-1]._replace(writer=last)], path.encode(), **facts)


def restored(present, backup, *names, volumes=None, is_exact=False, **facts):
    """Plan a restore, check that it leaves nothing to do, and return the files and the plan.

    ``volumes`` has the size of each volume on the storages. Without it, they give no answer.
    """

    def list_volumes(_node, storage):
        if volumes is None:
            return None
        own = [each for each in volumes if each.startswith(f"{storage.decode()}:")]
        return {each: Volume(int(each.split("-")[1]), volumes[each]) for each in own}

    before, old = (snapshot({"storage.cfg": STORAGES} | files) for files in (present, backup))
    scopes = frozenset(name.encode() for name in names)
    selection = Selection(scopes, scopes - old.directories, is_exact) if names else EVERYTHING
    observed = Observed("pve", list_volumes=list_volumes, is_standalone=True, **facts)
    plan = plan_rollback(before, old, observed, selection)
    files, directories = applied(before, plan.changes)
    assert plan_rollback(snapshot(files, directories), old, observed, selection).changes == []
    return files, plan
