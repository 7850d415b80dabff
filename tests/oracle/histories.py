"""Draws a random history with Proxmox's API, and records what each step does to /etc/pve."""

import random
import re
import time

from tests.oracle import accidents, facts, host, proxmox
from tests.oracle.host import MOUNT, NODE, STORAGES

VMIDS = ("100", "101", "102", "103", "104")
DISK_GIB = 1 / 1024
USERS = ("ann@pve", "bob@pve")
POOLS = ("sales", "lab")
SNAPSHOTS = ("clean", "upgrade")
STEP_S = 600
"""Proxmox's clock advances by this much with each step, so that its time stamps differ."""

THEMES = {
    "disks": {
        "add_disk": 4, "delete_disk": 4, "detach_disk": 1, "move_disk": 4, "resize_disk": 1,
        "add_tpm": 2, "change_disk_option": 3, "start": 2, "stop": 2, "change_setting": 2,
        "rename_storage": 0.4, "add_storage": 1, "change_storage": 1, "make_template": 1,
        "clone": 1, "replace_disk": 3, "lose_power": 3, "reassign_disk": 2, "reattach_disk": 2,
        "add_cloud_init": 1, "add_bind_mount": 1,
    },
    "snapshots": {
        "snapshot": 5, "delete_snapshot": 3, "roll_back": 2, "start": 4, "stop": 1, "hibernate": 4,
        "change_setting": 3, "add_disk": 1, "change_container_feature": 1, "retake_snapshot": 2,
    },
    "references": {
        "create": 2, "destroy": 4, "reuse_vmid": 3, "renumber": 0.5, "change_pool": 3,
        "change_acl": 3, "change_job": 3, "change_ha": 3, "change_ha_rule": 1,
        "change_firewall": 1, "change_user": 1, "change_setting": 2, "change_datacenter": 1,
        "migrate": 2, "change_group": 1, "add_token": 1, "delete_job": 0.5,
    },
}  # fmt: skip
"""The weights of the steps. Half of the histories keep to one theme, so rare combinations occur."""

MIXED = {name: weight for theme in THEMES.values() for name, weight in theme.items()}
MIXED |= {"change_setting": 8, "clone": 2}


class NotPossibleError(Exception):
    """The present state has nothing to which a step could apply."""


def draw(seed, nodes):
    """Return the recording of one history, which ends with an accident."""
    with proxmox.Connection() as api:
        return _draw(History(seed, nodes, api)) | {"seed": seed, "nodes": nodes}


def _draw(history):
    theme = history.random.choice([*THEMES, *["mixed"] * len(THEMES)])
    history.install(theme)
    history.take_steps(THEMES.get(theme, MIXED), history.random.randint(2, 8))
    backup = history.state()
    history.take_steps(THEMES.get(theme, MIXED), history.random.randint(1, 7))
    recording = {"theme": theme, "backup": backup}
    recording["truth"] = history.state() | {"complaints": proxmox.complaints()}
    recording["steps"] = list(history.steps)
    recording["refusals"] = history.refusals
    recording["running"] = host.running_vms()
    recording["pvesm"] = {"status": proxmox.pvesm("status")}
    for storage in facts.sections(history.tree["storage.cfg"]):
        recording["pvesm"][f"list-{storage}"] = proxmox.pvesm("list", storage)
    recording["accident"] = accidents.cause(history, recording)
    return recording


class History:
    """The steps that an administrator can take. Each is a method, named in `THEMES`."""

    def __init__(self, seed, nodes, api):
        self.api = api
        self.random = random.Random(seed)
        self.nodes = nodes
        self.steps = []
        self.refusals = []
        self.tree = {}
        self.identities = {}  # VMID -> the step that has created its present guest
        self.began_s = int(time.time()) - 100 * STEP_S

    def state(self):
        return {
            "steps": len(self.steps),
            "identities": dict(self.identities),
            "volumes": self._volumes(),
        }

    def _volumes(self):
        """Describe each volume. Its marker is its inode, which no other volume ever gets."""
        volumes = {}
        for path in STORAGES.glob("*/images/*/*"):
            status = path.stat()
            volumes[str(path.relative_to(STORAGES))] = {"marker": status.st_ino}
        return volumes

    def take_steps(self, weights, count):
        goal = len(self.steps) + count
        for name in self.random.choices(list(weights), list(weights.values()), k=10 * count):
            if len(self.steps) >= goal:
                return
            try:
                getattr(self, name)()
            except (NotPossibleError, proxmox.RefusedError):
                continue

    def call(self, api_class, method, parameters, **options):
        """Call the API, and record the step. A refused call counts only if it has saved a file."""
        words = " ".join(f"{key}={value}" for key, value in parameters.items() if key != "node")
        description = f"{api_class} {method} {words}"
        now_s = self.began_s + len(self.steps) * STEP_S
        try:
            task = self.api.call(api_class, method, parameters, time=now_s, **options)
        except proxmox.RefusedError as error:
            self.refusals.append(f"{description}: {error}")
            self._record(f"{description} (failed)", None)
            raise
        self._record(description, task)

    def _record(self, description, task, program="pvedaemon worker"):
        changes = []
        for path, text, title in proxmox.take_writes():
            changes.append([path, text])
            self.tree[path] = text
            program = title if title.startswith("task ") else program
        present = host.read_tree()
        changes += [[path, None] for path in self.tree if path not in present]
        changes += [[path, text] for path, text in present.items() if self.tree.get(path) != text]
        self.tree = present
        if changes or task:
            step = {"description": description, "program": program, "task": task}
            self.steps.append(step | {"changes": changes})

    def call_for(self, guest, method, api_class="", **parameters):
        api_class = "Qemu" if guest.is_vm else f"LXC{api_class}"
        self.call(api_class, method, {"node": NODE, "vmid": guest.vmid, **parameters})

    def pick(self, candidates):
        if not (candidates := list(candidates)):
            raise NotPossibleError
        return self.random.choice(candidates)

    def chance(self, probability):
        return self.random.random() < probability

    def guests(self):
        return list(facts.guests(self.tree).values())

    def guest(self, condition=lambda _: True):
        """Choose a guest that the API of this node can change. The first ones get most steps."""
        usable = [guest for guest in self.guests() if guest.node == NODE]
        usable = [guest for guest in usable if "lock" not in guest.main and condition(guest)]
        return self.pick(usable[:1] if self.chance(0.4) else usable)

    def is_running(self, guest):
        return guest.vmid in host.running_vms()

    def is_stopped(self, guest):
        return not self.is_running(guest) and "template" not in guest.main

    def is_managed(self, guest):
        return guest.vmid in facts.sections(self.tree.get("ha/resources.cfg", ""))

    def storage(self):
        defined = facts.sections(self.tree["storage.cfg"]).items()
        usable = [name for name, keys in defined if "images" in keys.get("content", "")]
        return self.pick(sorted(name for name in usable if name != "local"))

    def install(self, theme):
        for name in ("fast", "slow"):
            self._create_storage(name, "images,rootdir")
        self.call("Storage::Config", "update", {"storage": "local", "content": "iso,backup"})
        self.call("User", "create_user", {"userid": USERS[0], "comment": "first"})
        self.call("Pool", "create_pool", {"poolid": POOLS[0]})
        self._create_guest("100", is_vm=True)
        for _ in range(self.random.randint(1, 2)):
            self.create()
        usual = [self.change_job, self.change_ha, self.change_acl, self.change_datacenter]
        of_theme = {"disks": self.add_disk, "snapshots": self.snapshot}
        for step in [*usual, of_theme.get(theme, self.change_ha)]:
            if self.chance(0.6):
                step()

    # Guests

    def _free_vmid(self):
        return self.pick([vmid for vmid in VMIDS if vmid not in self.identities][:1])

    def _create_guest(self, vmid, is_vm, mac=None):
        name = f"guest{len(self.steps)}"
        parameters = {"node": NODE, "vmid": vmid, "memory": self.random.choice([512, 1024, 2048])}
        parameters |= {"cores": 1, "onboot": self.random.randint(0, 1)}
        if self.chance(0.4):
            parameters["pool"] = self.pick(facts.pools(self.tree))
        disk = f"{self.storage()}:{DISK_GIB}"
        if is_vm:
            parameters |= {"name": name, "scsi0": f"{disk},format=qcow2", "ostype": "l26"}
            parameters |= {"net0": "virtio,bridge=vmbr0", "kvm": 0, "hotplug": "0"}
        else:
            address = f",hwaddr={mac}" if mac else ""
            parameters |= {"hostname": name, "rootfs": disk, "ostemplate": "/etc/hostname"}
            parameters |= {"net0": f"name=eth0,bridge=vmbr0{address}"}
            parameters |= {"ostype": self.pick(["debian", "alpine"])}
            parameters |= {"unprivileged": self.random.randint(0, 1)}
        self.call("Qemu" if is_vm else "LXC", "create_vm", parameters)
        self.identities[vmid] = len(self.steps)

    def create(self):
        self._create_guest(self._free_vmid(), is_vm=self.chance(0.55))

    def destroy(self):
        if len(self.identities) < 2:
            raise NotPossibleError
        stopped = [guest for guest in self.guests() if not self.is_running(guest)]
        managed = [guest for guest in stopped if self.is_managed(guest)]
        candidates = managed if managed and self.chance(0.5) else stopped
        guest = self.guest(lambda guest: guest in candidates)
        self.call_for(guest, "destroy_vm", purge=int(self.is_managed(guest) or self.chance(0.7)))
        del self.identities[guest.vmid]
        return guest

    def reuse_vmid(self):
        old = self.destroy()
        is_vm = old.is_vm if self.chance(0.8) else not old.is_vm
        mac = facts.mac_of(old) if self.chance(0.3) else None  # for the same DHCP lease
        self._create_guest(old.vmid, is_vm, mac)
        if self.chance(0.5):
            self._grant(f"/vms/{old.vmid}")

    def change_setting(self):
        guest = self.guest()
        number = len(self.steps)
        bridge = f"bridge=vmbr{self.random.randint(0, 2)}"
        settings = {
            "memory": 256 * self.random.randint(1, 16),
            "cores": self.random.randint(1, 2),
            "name" if guest.is_vm else "hostname": f"renamed{number}",
            "onboot": self.random.randint(0, 1),
            "tags": f"tag{number}",
            "description": f"note {number}",
            "net0": re.sub(r"bridge=\w+", bridge, guest.main["net0"]),
        }
        key = self.pick(settings)
        self.call_for(guest, "update_vm", "::Config", **{key: settings[key]})

    def change_container_feature(self):
        """Change a container as if it were running, which leaves a pending change."""
        guest = self.guest(lambda guest: not guest.is_vm and self.is_stopped(guest))
        parameters = {"node": NODE, "vmid": guest.vmid, "tty": self.random.randint(3, 6)}
        self.call("LXC::Config", "update_vm", parameters, is_container_running=True)

    def make_template(self):
        guest = self.guest(lambda guest: self.is_stopped(guest) and not guest.snapshots)
        self.call_for(guest, "template")

    def clone(self):
        guest, vmid = self.guest(lambda guest: not self.is_running(guest)), self._free_vmid()
        self.call_for(guest, "clone_vm", newid=vmid)
        self.identities[vmid] = len(self.steps)

    def migrate(self):
        guest = self.pick(guest for guest in self.guests() if self.is_stopped(guest))
        target = self.pick(node for node in self.nodes if node != guest.node)
        parameters = {"vmid": guest.vmid, "source": guest.node, "target": target}
        self.call("Qemu" if guest.is_vm else "LXC", "migrate_offline", parameters)

    def renumber(self):
        """Give a guest another VMID with a script, since Proxmox has no command for that."""
        guest = self.guest(lambda guest: self.is_stopped(guest) and not self.is_managed(guest))
        old, new = guest.vmid, f"1{guest.vmid}"
        if new in self.identities or "base-" in self.tree[guest.path]:
            raise NotPossibleError
        for folder in list(STORAGES.glob(f"*/images/{old}")):
            for volume in list(folder.iterdir()):
                volume.rename(volume.with_name(volume.name.replace(f"-{old}-", f"-{new}-")))
            folder.rename(folder.with_name(new))
        text = self.tree[guest.path].replace(f":{old}/vm-{old}-", f":{new}/vm-{new}-")
        (MOUNT / guest.path).unlink()
        (MOUNT / guest.path).with_stem(new).write_text(text)
        self.identities[new] = self.identities.pop(old)
        self._record(f"a script renumbers {old} to {new}", None, "renumber.sh")

    # Running VMs. HA would have to start and stop those that it manages.

    def start(self):
        vms = [guest for guest in self.guests() if guest.is_vm and guest.node == NODE]
        guest = self.pick(vm for vm in vms if self.is_stopped(vm) and not self.is_managed(vm))
        self.call_for(guest, "vm_start")

    def stop(self):
        guest = self.guest(lambda guest: self.is_running(guest) and not self.is_managed(guest))
        self.call_for(guest, "vm_stop")

    def lose_power(self):
        """End a VM abruptly, so that its pending changes stay pending."""
        host.kill_vm(self.guest(self.is_running).vmid)

    def hibernate(self):
        if not host.running_vms():
            self.start()
        self.call_for(self.guest(self.is_running), "vm_suspend", todisk=1)

    # Disks

    def _disk(self, guest, is_extra=False):
        slots = [key for key in guest.main if re.fullmatch(r"(scsi|mp)[012]|rootfs", key)]
        return self.pick(slot for slot in slots if not (is_extra and slot in ("scsi0", "rootfs")))

    def _free_slot(self, guest):
        names = ["scsi1", "scsi2"] if guest.is_vm else ["mp0", "mp1"]
        return self.pick(name for name in names if name not in guest.main | guest.pending)

    def add_disk(self):
        guest = self.guest(lambda guest: "template" not in guest.main)
        slot = self._free_slot(guest)
        option = "format=qcow2" if guest.is_vm else f"mp=/mnt/{slot}"
        disk = f"{self.storage()}:{DISK_GIB},{option}"
        self.call_for(guest, "update_vm", "::Config", **{slot: disk})

    def add_tpm(self):
        guest = self.guest(lambda guest: guest.is_vm and "tpmstate0" not in guest.main)
        self.call_for(guest, "update_vm", tpmstate0=f"{self.storage()}:1,version=v2.0,format=qcow2")

    def detach_disk(self):
        guest = self.guest(lambda guest: {"scsi1", "scsi2", "mp0", "mp1"} & guest.main.keys())
        self.call_for(guest, "update_vm", "::Config", delete=self._disk(guest, is_extra=True))
        return facts.guests(self.tree)[guest.vmid]

    def delete_disk(self):
        guest = self.detach_disk()
        unused = self.pick(key for key in guest.main if key.startswith("unused"))
        self.call_for(guest, "update_vm", "::Config", delete=unused)
        return guest, guest.main[unused].partition(":")[0]

    def replace_disk(self):
        """Delete a disk and add another, to which Proxmox gives the same name."""
        guest, storage = self.delete_disk()
        if guest.is_vm and "tpmstate0" not in guest.main:
            self.call_for(guest, "update_vm", tpmstate0=f"{storage}:1,version=v2.0,format=qcow2")
        elif not guest.is_vm and "mp2" not in guest.main:
            self.call_for(guest, "update_vm", "::Config", mp2=f"{storage}:{DISK_GIB},mp=/srv")

    def reattach_disk(self):
        """Detach a disk, and attach it in another slot."""
        guest = self.detach_disk()
        volume = self.pick(text for key, text in guest.main.items() if key.startswith("unused"))
        slot = self._free_slot(guest)
        disk = volume if guest.is_vm else f"{volume},mp=/mnt/{slot}"
        self.call_for(guest, "update_vm", "::Config", **{slot: disk})

    def reassign_disk(self):
        """Give a disk to another guest. Proxmox renames the volume."""
        source = self.guest(lambda guest: self.is_stopped(guest) and not guest.snapshots)
        target = self.guest(lambda guest: guest.is_vm == source.is_vm and guest != source)
        slot, new_slot = self._disk(source, is_extra=True), self._free_slot(target)
        method, key = ("move_vm_disk", "disk") if source.is_vm else ("move_volume", "volume")
        parameters = {key: slot, "target-vmid": target.vmid, f"target-{key}": new_slot}
        self.call_for(source, method, **parameters)

    def add_cloud_init(self):
        guest = self.guest(lambda guest: guest.is_vm and "ide2" not in guest.main | guest.pending)
        self.call_for(guest, "update_vm", ide2=f"{self.storage()}:cloudinit")

    def add_bind_mount(self):
        guest = self.guest(lambda guest: not guest.is_vm and "mp3" not in guest.main)
        self.call_for(guest, "update_vm", "::Config", mp3="/usr/share,mp=/media")

    def move_disk(self):
        guest = self.guest(self.is_stopped)
        slot, storage = self._disk(guest), self.storage()
        if guest.main[slot].startswith(f"{storage}:"):
            raise NotPossibleError
        parameters = {"storage": storage, "delete": int(not guest.snapshots and self.chance(0.5))}
        if guest.is_vm:
            self.call_for(guest, "move_vm_disk", disk=slot, format="qcow2", **parameters)
        else:
            self.call_for(guest, "move_volume", volume=slot, **parameters)

    def resize_disk(self):
        guest = self.guest(lambda guest: guest.is_vm and self.is_stopped(guest))
        self.call_for(guest, "resize_vm", disk=self._disk(guest), size="+1M")

    def change_disk_option(self):
        guest = self.guest(lambda guest: guest.is_vm)
        slot, cache = self._disk(guest), self.pick(["none", "writeback", "writethrough"])
        volume = guest.main[slot].split(",")[0]
        self.call_for(guest, "update_vm", **{slot: f"{volume},cache={cache}"})

    # Snapshots

    def snapshot(self):
        guest = self.guest(lambda guest: "template" not in guest.main)
        name = self.pick(name for name in SNAPSHOTS if name not in guest.snapshots)
        memory = {"vmstate": 1} if self.is_running(guest) and self.chance(0.6) else {}
        self.call_for(guest, "snapshot", "::Snapshot", snapname=name, **memory)

    def delete_snapshot(self):
        guest = self.guest(lambda guest: guest.snapshots)
        name = self.pick(guest.snapshots)
        self.call_for(guest, "delsnapshot", "::Snapshot", snapname=name)
        return guest, name

    def retake_snapshot(self):
        guest, name = self.delete_snapshot()
        self.call_for(guest, "snapshot", "::Snapshot", snapname=name)

    def roll_back(self):
        guest = self.guest(lambda guest: guest.snapshots and not self.is_managed(guest))
        self.call_for(guest, "rollback", "::Snapshot", snapname=self.pick(guest.snapshots))

    # Storages

    def _create_storage(self, name, content):
        parameters = {"storage": name, "type": "dir", "path": str(STORAGES / name)}
        shared = {"shared": 1} if len(self.nodes) > 1 else {}
        self.call("Storage::Config", "create", parameters | {"content": content} | shared)

    def add_storage(self):
        if (STORAGES / "extra").exists():
            raise NotPossibleError
        self._create_storage("extra", self.pick(["backup", "images,rootdir"]))

    def change_storage(self):
        name = self.pick(sorted(set(facts.sections(self.tree["storage.cfg"])) - {"local"}))
        keep = f"keep-last={self.random.randint(1, 9)}"
        parameters = {"storage": name, "content": "images,rootdir,backup", "prune-backups": keep}
        self.call("Storage::Config", "update", parameters)

    def rename_storage(self):
        """Rename a storage with a script, in storage.cfg and in its guests."""
        old = self.storage()
        if host.running_vms():
            raise NotPossibleError
        for path in ["storage.cfg", *(guest.path for guest in self.guests())]:
            text = re.sub(rf": {old}(:|$)", rf": {old}2\1", self.tree[path], flags=re.MULTILINE)
            if text != self.tree[path]:
                (MOUNT / path).write_text(text)
        self._record(f"a script renames the storage {old} to {old}2", None, "rename.sh")

    # References to guests

    def change_pool(self):
        name, vmid = self.pick(POOLS), self.pick(self.identities)
        pools = facts.pools(self.tree)
        if name not in pools:
            self.call("Pool", "create_pool", {"poolid": name})
        action = {"delete": 1} if vmid in pools.get(name, ()) else {"allow-move": 1}
        self.call("Pool", "update_pool", {"poolid": name, "vms": vmid, **action})

    def user(self):
        return self.pick(user for user in USERS if f"user:{user}:" in self.tree["user.cfg"])

    def _grant(self, path, delete=0):
        parameters = {"path": path, "users": self.user(), "delete": delete}
        self.call("ACL", "update_acl", parameters | {"roles": "PVEVMUser"})

    def change_acl(self):
        granted = re.findall(r"^acl:1:(/[\w/]+):", self.tree["user.cfg"], re.MULTILINE)
        if granted and self.chance(0.3):
            self._grant(self.pick(granted), delete=1)
        else:
            self._grant(self.pick([*(f"/vms/{vmid}" for vmid in self.identities), "/pool/sales"]))

    def change_user(self):
        user = self.pick(USERS)
        method = "update_user" if f"user:{user}:" in self.tree["user.cfg"] else "create_user"
        self.call("User", method, {"userid": user, "comment": f"note {len(self.steps)}"})

    def change_group(self):
        if "group:admins:" not in self.tree["user.cfg"]:
            self.call("Group", "create_group", {"groupid": "admins"})
            self.call("ACL", "update_acl", {"path": "/", "groups": "admins", "roles": "PVEAdmin"})
        groups = self.pick(["admins", "admins", ""])
        self.call("User", "update_user", {"userid": self.user(), "groups": groups})

    def add_token(self):
        name = f"robot{len(self.steps)}"
        self.call("User", "generate_token", {"userid": self.user(), "tokenid": name})

    def delete_job(self):
        name = self.pick(facts.sections(self.tree.get("jobs.cfg", "")))
        self.call("Backup", "delete_job", {"id": name})

    def change_job(self):
        name = self.pick(["nightly", "nightly", "weekly"])
        some = self.random.sample(sorted(self.identities), k=max(1, len(self.identities) // 2))
        selection = self.pick(
            [{"vmid": ",".join(some)}, {"all": 1, "exclude": ",".join(some)}, {"all": 1}]
        )
        parameters = {"id": name, "schedule": f"{self.random.randint(1, 5)}:00", **selection}
        if name in facts.sections(self.tree.get("jobs.cfg", "")):
            self.call("Backup", "update_job", parameters)
        else:
            self.call("Backup", "create_job", parameters | {"storage": "local"})

    def change_ha(self):
        guest = self.pick(guest for guest in self.guests() if "template" not in guest.main)
        if not self.is_managed(guest):
            state = "started" if self.is_running(guest) else "stopped"
            self.call("HA::Resources", "create", {"sid": guest.service, "state": state})
        elif self.chance(0.5):
            self.call("HA::Resources", "delete", {"sid": guest.service})
        else:
            restarts = self.random.randint(2, 5)
            self.call("HA::Resources", "update", {"sid": guest.service, "max_restart": restarts})

    def change_ha_rule(self):
        guest = self.pick(guest for guest in self.guests() if self.is_managed(guest))
        exists = "home" in facts.sections(self.tree.get("ha/rules.cfg", ""))
        parameters = {"rule": "home", "type": "node-affinity", "nodes": self.pick(self.nodes)}
        parameters["resources"] = guest.service
        self.call("HA::Rules", "update_rule" if exists else "create_rule", parameters)

    def change_firewall(self):
        guest = self.guest()
        parameters = {"node": NODE, "vmid": guest.vmid, "enable": 1}
        parameters["policy_in"] = self.pick(["ACCEPT", "DROP", "REJECT"])
        self.call("Firewall::VM" if guest.is_vm else "Firewall::CT", "set_options", parameters)

    def change_datacenter(self):
        options = {"keyboard": self.pick(["de", "fr", "en-us"]), "max_workers": len(self.steps)}
        self.call("DataCenterConfig", "write", options)
