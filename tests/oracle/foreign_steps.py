"""Steps in the parts of Proxmox VE, and of other vendors, that a restore cannot understand."""

import re

from tests.oracle import cluster_steps, facts, guest_steps, keys
from tests.oracle.history import NotPossibleError
from tests.oracle.host import NODE

ZONE, VNET = "office", "vnet0"

# Firewalls


def tighten_firewall(history):
    rule = {"type": "in", "action": "DROP", "dest": f"192.0.2.{len(history.steps)}", "enable": 1}
    if "enable: 1" not in history.tree.get("firewall/cluster.fw", "") and history.chance(0.6):
        history.call("Firewall::Cluster", "set_options", {"enable": 1})
    history.call("Firewall::ClusterRules", "create_rule", rule)
    if history.chance(0.3):
        group = {"group": f"web{len(history.steps)}"}
        history.call("Firewall::Groups", "create_security_group", group)


def change_host_firewall(history):
    rule = {"type": "in", "action": "DROP", "source": f"198.51.100.{len(history.steps)}"}
    history.call("Firewall::HostRules", "create_rule", rule | {"node": NODE, "enable": 1})


def reuse_vmid_with_firewall(history):
    """Destroy a guest that has a firewall, and give its VMID to another."""
    guarded = re.findall(r"firewall/(\d+)\.fw", " ".join(history.tree))
    guest = history.guest(lambda guest: guest.vmid in guarded and not history.is_running(guest))
    history.call_for(guest, "destroy_vm", purge=1)
    del history.identities[guest.vmid]
    guest_steps.create_guest(history, guest.vmid, guest.is_vm)


# SDN


def add_subnet(history):
    if "sdn/vnets.cfg" not in history.tree:
        zone = {"zone": ZONE, "type": "simple", "ipam": "pve"}
        history.call("Network::SDN::Zones", "create", zone)
        history.call("Network::SDN::Vnets", "create", {"vnet": VNET, "zone": ZONE})
    network = f"10.{len(history.steps)}.0"
    subnet = {"vnet": VNET, "type": "subnet", "subnet": f"{network}.0/24"}
    history.call("Network::SDN::Subnets", "create", subnet | {"gateway": f"{network}.1"})


def delete_subnet(history):
    subnet = history.pick(facts.sections(history.tree.get("sdn/subnets.cfg", "")))
    history.call("Network::SDN::Subnets", "delete", {"vnet": VNET, "subnet": subnet})


# Storages


def _storage_of_type(history, kind, name):
    """Return the name of the storage of this type. Create it first if there is none."""
    if not any(keys["type"] == kind for keys in history.storages().values()):
        cluster_steps.create_storage(history, name)
    return history.pick(name for name, keys in history.storages().items() if keys["type"] == kind)


def rotate_vendor_token(history):
    storage = _storage_of_type(history, "vendor", "appliance")
    secret = {history.pick(facts.VENDOR_SECRETS): f"s3cr3t{len(history.steps)}"}
    history.call("Storage::Config", "update", {"storage": storage, **secret})


def add_thick_storage(history):
    _storage_of_type(history, "lvm", "thick")


def use_volume_chain(history):
    """Allow qcow2 on LVM, and create such a disk."""
    guest = history.guest(lambda guest: guest.is_vm and history.is_stopped(guest))
    storage = _storage_of_type(history, "lvm", "thick")
    if not facts.serves(history.storages()[storage], "images", NODE):
        raise NotPossibleError
    history.call("Storage::Config", "update", {"storage": storage, facts.VOLUME_CHAIN: 1})
    disk = f"{storage}:{guest_steps.DISK_GIB},format=qcow2"
    history.call_for(guest, "update_vm", **{guest_steps.free_slot(history, guest): disk})


def keep_more_backups(history):
    retention = f"keep-last={len(history.steps)}"
    history.call("Storage::Config", "update", {"storage": "local", "prune-backups": retention})


# Other files


def change_unknown_file(history):
    is_removed = facts.UNKNOWN_FILE in history.tree and history.chance(0.4)
    text = None if is_removed else f"[agent]\nserver = backup{len(history.steps)}\n"
    history.edit(f"change {facts.UNKNOWN_FILE}", {facts.UNKNOWN_FILE: text})


def replace_ssh_key(history):
    own, _ = history.tree["priv/authorized_keys"].splitlines(keepends=True)
    text = own + keys.SSH_KEY(len(history.steps), "laptop")
    history.edit("replace an SSH key", {"priv/authorized_keys": text})


# What Proxmox uses, although it warns


def add_deprecated_line(history):
    guest = history.guest(lambda guest: not (guest.is_vm or guest.snapshots or guest.pending))
    if "lxc.cgroup.devices.allow" in guest.main:
        raise NotPossibleError
    text = history.tree[guest.path] + "lxc.cgroup.devices.allow: c 10:200 rwm\n"
    history.edit(f"append a key of cgroup v1 to {guest.vmid}", {guest.path: text})


def add_line_of_spaces(history):
    text = history.tree["storage.cfg"].rstrip() + "\n\n  \n"
    history.edit("end storage.cfg with a line of spaces", {"storage.cfg": text})
