"""What an administrator does to guests. Each function is a step of a history."""

import re

from tests.oracle import cluster_steps, facts, host
from tests.oracle.history import NotPossibleError
from tests.oracle.host import NODE

VMIDS = ("100", "101", "102", "103", "104")
DISK_GIB = 1 / 1024
SNAPSHOTS = ("clean", "upgrade")
BUSES = ("scsi", "sata", "virtio", "ide")

# Guests


def _format(history, storage):
    return {"format": "qcow2"} if history.storages()[storage]["type"] == "dir" else {}


def _new_disk(history, is_vm, storage=None):
    storage = storage or history.storage(is_vm)
    is_qcow2 = is_vm and _format(history, storage)
    return f"{storage}:{DISK_GIB}{',format=qcow2' if is_qcow2 else ''}"


def free_vmid(history):
    return history.pick([vmid for vmid in VMIDS if vmid not in history.identities][:1])


def create_guest(history, vmid, is_vm, mac=None, storage=None):
    name = f"guest{len(history.steps)}"
    parameters = {"node": NODE, "vmid": vmid, "memory": history.random.choice([512, 1024, 2048])}
    parameters |= {"cores": 1, "onboot": history.random.randint(0, 1)}
    if history.chance(0.4):
        parameters["pool"] = history.pick(facts.pools(history.tree))
    disk = _new_disk(history, is_vm, storage)
    if is_vm:
        parameters |= {"name": name, f"{history.pick(BUSES)}0": disk, "ostype": "l26"}
        parameters |= {"net0": "virtio,bridge=vmbr0", "kvm": 0, "hotplug": "0"}
        parameters |= {"cipassword": "secret"} if history.chance(0.3) else {}
    else:
        address = f",hwaddr={mac}" if mac else ""
        parameters |= {"hostname": name, "rootfs": disk, "ostemplate": "/etc/hostname"}
        parameters |= {"net0": f"name=eth0,bridge=vmbr0{address}"}
        parameters |= {"ostype": history.pick(["debian", "alpine"])}
        parameters |= {"unprivileged": history.random.randint(0, 1)}
    history.call("Qemu" if is_vm else "LXC", "create_vm", parameters)
    history.identities[vmid] = len(history.steps)


def create(history):
    create_guest(history, free_vmid(history), is_vm=history.chance(0.55))


def destroy(history):
    if len(history.identities) < 2:
        raise NotPossibleError
    stopped = [guest for guest in history.guests() if not history.is_running(guest)]
    managed = [guest for guest in stopped if history.is_managed(guest)]
    candidates = managed if managed and history.chance(0.5) else stopped
    guest = history.guest(lambda guest: guest in candidates)
    history.call_for(
        guest, "destroy_vm", purge=int(history.is_managed(guest) or history.chance(0.7))
    )
    del history.identities[guest.vmid]
    return guest


def reuse_vmid(history):
    old = destroy(history)
    is_vm = old.is_vm if history.chance(0.8) else not old.is_vm
    mac = facts.mac_of(old) if history.chance(0.15) else None  # for the same DHCP lease
    create_guest(history, old.vmid, is_vm, mac)
    if history.chance(0.5):
        cluster_steps.grant(history, f"/vms/{old.vmid}")


def change_setting(history):
    guest = history.guest()
    number = len(history.steps)
    bridge = f"bridge=vmbr{history.random.randint(0, 2)}"
    settings = {
        "memory": 256 * history.random.randint(1, 16),
        "cores": history.random.randint(1, 2),
        "name" if guest.is_vm else "hostname": f"renamed{number}",
        "onboot": history.random.randint(0, 1),
        "tags": f"tag{number}",
        "description": f"note {number}",
        "net0": re.sub(r"bridge=\w+", bridge, guest.main["net0"]),
    }
    key = history.pick(settings)
    history.call_for(guest, "update_vm", "::Config", **{key: settings[key]})


def set_cloud_init_password(history):
    guest = history.guest(lambda guest: guest.is_vm and history.is_stopped(guest))
    history.call_for(guest, "update_vm", cipassword=f"secret{len(history.steps)}")


def change_container_feature(history):
    """Change a container as if it were running, which leaves a pending change."""
    guest = history.guest(lambda guest: not guest.is_vm and history.is_stopped(guest))
    parameters = {"node": NODE, "vmid": guest.vmid, "tty": history.random.randint(3, 6)}
    history.call("LXC::Config", "update_vm", parameters, is_container_running=True)


def make_template(history):
    guest = history.guest(lambda guest: history.is_stopped(guest) and not guest.snapshots)
    history.call_for(guest, "template")


def clone(history):
    guest, vmid = history.guest(lambda guest: not history.is_running(guest)), free_vmid(history)
    history.call_for(guest, "clone_vm", newid=vmid)
    history.identities[vmid] = len(history.steps)


def migrate(history):
    guest = history.pick(guest for guest in history.guests() if history.is_stopped(guest))
    target = history.pick(node for node in history.nodes if node != guest.node)
    parameters = {"vmid": guest.vmid, "source": guest.node, "target": target}
    history.call("Qemu" if guest.is_vm else "LXC", "migrate_offline", parameters)


def remove_with_script(history):
    """Remove a guest's file, and then free its volumes, as `rm` and `pvesm free` do."""
    guest = history.guest(lambda guest: history.is_stopped(guest) and not history.is_managed(guest))
    if len(history.identities) < 2:
        raise NotPossibleError
    history.edit(f"rm {guest.path}", {guest.path: None}, "cleanup.sh")
    del history.identities[guest.vmid]
    for volume in sorted(guest.volumes()):
        if f"-{guest.vmid}-" in volume:
            history.call("Storage::Content", "delete", {"node": NODE, "volume": volume})


def add_pci_device(history):
    """Add two settings, one of which needs the other."""
    guest = history.guest(lambda guest: guest.is_vm and history.is_stopped(guest))
    history.call_for(guest, "update_vm", machine="q35", hostpci0="0000:01:00.0,pcie=1")


def append_lines(history):
    """Add what the web interface does not offer to the end of a guest's file."""
    guest = history.guest(lambda guest: not (guest.snapshots or guest.pending))
    if guest.is_vm:
        lines = {f"virtio{n}": f"/dev/disk/by-id/ata-{len(history.steps)}-{n}" for n in (8, 9)}
    else:
        lines = {"lxc.cap.drop": "sys_time", "lxc.apparmor.profile": "unconfined"}
    if lines.keys() & guest.main.keys():
        raise NotPossibleError
    text = history.tree[guest.path] + "".join(f"{key}: {value}\n" for key, value in lines.items())
    history.edit(f"append {' and '.join(lines)} to {guest.vmid}", {guest.path: text})
    if history.chance(0.6):
        delete_last_line(history)


def delete_last_line(history):
    last_line = re.compile(r"^(virtio[89]|lxc\.[\w.]+): .*\n\Z", re.MULTILINE)
    guest = history.pick(
        each for each in history.guests() if last_line.search(history.tree[each.path])
    )
    text = last_line.sub("", history.tree[guest.path])
    history.edit(f"delete the last line of {guest.vmid}", {guest.path: text})


# Running VMs. HA would have to start and stop those that it manages.


def start(history):
    vms = [guest for guest in history.guests() if guest.is_vm and guest.node == NODE]
    guest = history.pick(vm for vm in vms if history.is_stopped(vm) and not history.is_managed(vm))
    history.call_for(guest, "vm_start")


def stop(history):
    guest = history.guest(lambda guest: history.is_running(guest) and not history.is_managed(guest))
    history.call_for(guest, "vm_stop")


def lose_power(history):
    """End a VM abruptly, so that its pending changes stay pending."""
    host.kill_vm(history.guest(history.is_running).vmid)


def hibernate(history):
    if not host.running_vms():
        start(history)
    history.call_for(history.guest(history.is_running), "vm_suspend", todisk=1)


# Disks


def _slots(guest):
    return [
        key for key in guest.main if re.fullmatch(r"(scsi|sata|virtio|ide|mp)[013]|rootfs", key)
    ]


def _extra_slots(guest):
    return [slot for slot in _slots(guest) if not re.fullmatch(r"(?!mp)\D+0|rootfs", slot)]


def _disk(history, guest, is_extra=False):
    return history.pick(_extra_slots(guest) if is_extra else _slots(guest))


def free_slot(history, guest):
    names = [f"{bus}{n}" for bus in BUSES for n in (1, 3)] if guest.is_vm else ["mp0", "mp1"]
    return history.pick(name for name in names if name not in guest.main | guest.pending)


def add_disk(history):
    guest = history.guest(lambda guest: "template" not in guest.main)
    slot, disk = free_slot(history, guest), _new_disk(history, guest.is_vm)
    disk += "" if guest.is_vm else f",mp=/mnt/{slot}"
    history.call_for(guest, "update_vm", "::Config", **{slot: disk})


def add_firmware_disk(history):
    slot, option = history.pick([("tpmstate0", "version=v2.0"), ("efidisk0", "efitype=4m")])
    guest = history.guest(lambda guest: guest.is_vm and slot not in guest.main)
    history.call_for(guest, "update_vm", **{slot: f"{_new_disk(history, True)},{option}"})


def _free_lun(history):
    san = history.pick(name for name, keys in history.storages().items() if "target" in keys)
    used = {volume for guest in history.guests() for volume in guest.volumes()}
    return history.pick(sorted({f"{san}:{lun}" for lun in cluster_steps.LUNS} - used))


def attach_lun(history):
    guest = history.guest(lambda guest: guest.is_vm and "template" not in guest.main)
    history.call_for(guest, "update_vm", **{free_slot(history, guest): _free_lun(history)})


def switch_disk_by_hand(history):
    """Point a slot at a copy of its disk, on a LUN or another storage. The old volume stays."""
    guest = history.guest(lambda guest: guest.is_vm and history.is_stopped(guest))
    slot = _disk(history, guest)
    copy = _free_lun(history) if history.chance(0.5) else allocate(history, guest.vmid)
    text = re.sub(rf"(?m)^{slot}: [^,\n]+", f"{slot}: {copy}", history.tree[guest.path], count=1)
    history.edit(f"set {slot} of {guest.vmid} to {copy}", {guest.path: text})


def allocate(history, vmid=None):
    """Create a volume that no file names, as a failed move or `pvesm alloc` leaves it."""
    vmid = vmid or history.pick([*history.identities, "999"])
    storage = history.storage(is_vm=True)
    is_file = "path" in history.storages()[storage]
    # With volume chains, LVM would default to qcow2, and change the name.
    disk_format = _format(history, storage).get("format", "raw")
    name = f"vm-{vmid}-disk-{20 + len(history.steps)}{f'.{disk_format}' if is_file else ''}"
    parameters = {"node": NODE, "storage": storage, "vmid": vmid, "filename": name, "size": "1M"}
    history.call("Storage::Content", "create", parameters | {"format": disk_format})
    return f"{storage}:{vmid}/{name}" if is_file else f"{storage}:{name}"


def detach_disk(history):
    guest = history.guest(_extra_slots)
    history.call_for(guest, "update_vm", "::Config", delete=_disk(history, guest, is_extra=True))
    return facts.guests(history.tree)[guest.vmid]


def delete_disk(history):
    guest = detach_disk(history)
    unused = history.pick(key for key in guest.main if key.startswith("unused"))
    history.call_for(guest, "update_vm", "::Config", delete=unused)
    return guest, guest.main[unused].partition(":")[0]


def replace_disk(history):
    """Delete a disk and add another, to which Proxmox gives the same name."""
    guest, storage = delete_disk(history)
    if guest.is_vm and "tpmstate0" not in guest.main:
        history.call_for(guest, "update_vm", tpmstate0=f"{storage}:1,version=v2.0")
    elif not guest.is_vm and "mp2" not in guest.main:
        history.call_for(guest, "update_vm", "::Config", mp2=f"{storage}:{DISK_GIB},mp=/srv")


def reattach_disk(history):
    """Detach a disk, and attach it in another slot."""
    guest = detach_disk(history)
    volume = history.pick(text for key, text in guest.main.items() if key.startswith("unused"))
    slot = free_slot(history, guest)
    disk = volume if guest.is_vm else f"{volume},mp=/mnt/{slot}"
    history.call_for(guest, "update_vm", "::Config", **{slot: disk})


def reassign_disk(history):
    """Give a disk to another guest. Proxmox renames the volume."""
    source = history.guest(lambda guest: history.is_stopped(guest) and not guest.snapshots)
    target = history.guest(lambda guest: guest.is_vm == source.is_vm and guest != source)
    slot, new_slot = _disk(history, source, is_extra=True), free_slot(history, target)
    method, key = ("move_vm_disk", "disk") if source.is_vm else ("move_volume", "volume")
    parameters = {key: slot, "target-vmid": target.vmid, f"target-{key}": new_slot}
    history.call_for(source, method, **parameters)


def add_cloud_init(history):
    guest = history.guest(lambda guest: guest.is_vm and "ide2" not in guest.main | guest.pending)
    history.call_for(guest, "update_vm", ide2=f"{history.storage(is_vm=True)}:cloudinit")


def add_bind_mount(history):
    guest = history.guest(lambda guest: not guest.is_vm and "mp4" not in guest.main)
    history.call_for(guest, "update_vm", "::Config", mp4="/usr/share,mp=/media")


def move_disk(history):
    guest = history.guest(history.is_stopped)
    slot, storage = _disk(history, guest), history.storage(guest.is_vm)
    if guest.main[slot].startswith(f"{storage}:"):
        raise NotPossibleError
    parameters = {"storage": storage, "delete": int(not guest.snapshots and history.chance(0.5))}
    if guest.is_vm:
        history.call_for(
            guest, "move_vm_disk", disk=slot, **_format(history, storage), **parameters
        )
    else:
        history.call_for(guest, "move_volume", volume=slot, **parameters)


def resize_disk(history):
    guest = history.guest(lambda guest: guest.is_vm and history.is_stopped(guest))
    history.call_for(guest, "resize_vm", disk=_disk(history, guest), size="+1M")


def change_disk_option(history):
    guest = history.guest(lambda guest: guest.is_vm)
    slot, cache = _disk(history, guest), history.pick(["none", "writeback", "writethrough"])
    volume = guest.main[slot].split(",")[0]
    history.call_for(guest, "update_vm", **{slot: f"{volume},cache={cache}"})


# Snapshots


def snapshot(history):
    guest = history.guest(lambda guest: "template" not in guest.main)
    name = history.pick(name for name in SNAPSHOTS if name not in guest.snapshots)
    memory = {"vmstate": 1} if history.is_running(guest) and history.chance(0.6) else {}
    history.call_for(guest, "snapshot", "::Snapshot", snapname=name, **memory)


def delete_snapshot(history):
    guest = history.guest(lambda guest: guest.snapshots)
    name = history.pick(guest.snapshots)
    history.call_for(guest, "delsnapshot", "::Snapshot", snapname=name)
    return guest, name


def retake_snapshot(history):
    guest, name = delete_snapshot(history)
    history.call_for(guest, "snapshot", "::Snapshot", snapname=name)


def roll_back(history):
    guest = history.guest(lambda guest: guest.snapshots and not history.is_managed(guest))
    history.call_for(guest, "rollback", "::Snapshot", snapname=history.pick(guest.snapshots))
