"""Draws a random history: an installation, steps, a backup, more steps, and an accident."""

import json

from tests.oracle import accidents, host, keys, proxmox
from tests.oracle import cluster_steps as cluster
from tests.oracle import foreign_steps as foreign
from tests.oracle import guest_steps as guests
from tests.oracle.history import History


def put_guest_on_new_content(history):
    storage = cluster.allow_more_content(history)
    guests.create_guest(history, guests.free_vmid(history), storage == "boxes", storage=storage)


def put_guest_on_opened_storage(history):
    storage = cluster.open_storage(history)
    guests.create_guest(history, guests.free_vmid(history), storage != "boxes", storage=storage)


THEMES = {
    "disks": {
        guests.add_disk: 4, guests.delete_disk: 3, guests.detach_disk: 1, guests.move_disk: 4,
        guests.resize_disk: 1, guests.add_firmware_disk: 2, guests.change_disk_option: 2,
        guests.start: 1, guests.stop: 1, guests.make_template: 1, guests.clone: 1,
        guests.replace_disk: 2, guests.lose_power: 1, guests.reassign_disk: 2,
        guests.reattach_disk: 2, guests.add_cloud_init: 1, guests.add_bind_mount: 1,
        guests.attach_lun: 2, guests.switch_disk_by_hand: 4, guests.allocate: 2, guests.create: 1,
        cluster.rename_storage: 0.4, cluster.add_storage: 1, cluster.change_storage: 2,
        put_guest_on_new_content: 3,
    },
    "snapshots": {
        guests.snapshot: 5, guests.delete_snapshot: 3, guests.roll_back: 2, guests.start: 4,
        guests.stop: 1, guests.hibernate: 4, guests.change_setting: 3, guests.add_disk: 1,
        guests.change_container_feature: 1, guests.retake_snapshot: 2,
    },
    "references": {
        guests.create: 2, guests.destroy: 2, guests.reuse_vmid: 4, guests.remove_with_script: 2,
        guests.migrate: 2, cluster.change_pool: 3, cluster.change_acl: 3, cluster.change_job: 3,
        cluster.change_ha: 3, cluster.change_ha_rule: 4, cluster.change_firewall: 1,
        cluster.delete_job: 0.5, cluster.remove_references_with_script: 2,
    },
    "logins": {
        cluster.change_user: 4, cluster.add_token: 3, cluster.revoke_token: 3,
        cluster.disable_user: 2, cluster.delete_user: 1, cluster.change_password: 2,
        cluster.add_second_factor: 1, cluster.change_group: 2, cluster.change_acl: 2,
        cluster.rotate_key: 3,
    },
    "settings": {
        guests.change_setting: 8, guests.add_pci_device: 3, guests.append_lines: 3,
        guests.delete_last_line: 1, guests.migrate: 1, guests.create: 1, cluster.change_matcher: 4,
        cluster.add_cron_job: 2, cluster.change_datacenter: 1, cluster.change_storage: 2,
        guests.set_cloud_init_password: 2, foreign.add_deprecated_line: 2,
        foreign.add_line_of_spaces: 1,
    },
    "network": {
        foreign.tighten_firewall: 4, foreign.change_host_firewall: 1, cluster.change_firewall: 2,
        foreign.reuse_vmid_with_firewall: 2, foreign.add_subnet: 2, foreign.delete_subnet: 3,
        foreign.change_unknown_file: 2, foreign.replace_ssh_key: 1,
    },
    "storages": {
        foreign.rotate_vendor_token: 3, foreign.use_volume_chain: 2, foreign.keep_more_backups: 1,
        cluster.change_storage: 4, cluster.close_unused_storage: 2, put_guest_on_opened_storage: 4,
        guests.add_disk: 1, foreign.add_line_of_spaces: 1,
    },
}  # fmt: skip
"""The weights of the steps. Most histories keep to one theme, so that rare combinations occur."""

MIXED = {step: weight for theme in THEMES.values() for step, weight in theme.items()}

USUAL = (cluster.change_job, cluster.change_ha, cluster.change_acl, cluster.change_datacenter)
BEGINNINGS = {
    "disks": (guests.add_disk, guests.allocate),
    "snapshots": (guests.snapshot,),
    "references": (cluster.change_ha, cluster.change_ha_rule),
    "logins": (cluster.change_user, cluster.add_token, cluster.rotate_key, cluster.rotate_key),
    "settings": (
        cluster.change_matcher, cluster.add_cron_job, guests.set_cloud_init_password,
        foreign.add_deprecated_line,
    ),
    "network": (
        foreign.tighten_firewall, cluster.change_firewall, cluster.change_firewall,
        foreign.add_subnet, foreign.change_unknown_file,
    ),
    "storages": (
        foreign.rotate_vendor_token, foreign.add_thick_storage, cluster.close_unused_storage,
    ),
    "mixed": (cluster.add_token, cluster.change_matcher, guests.allocate, cluster.change_firewall),
}  # fmt: skip
"""The steps that most installations of a theme begin with."""


def draw(seed, nodes):
    """Return the recording of one history, which ends with an accident."""
    host.POOLS.write_text("{}")
    with proxmox.Connection() as api:
        return _draw(History(seed, nodes, api)) | {"seed": seed, "nodes": nodes}


def _draw(history):
    theme = history.random.choice([*THEMES, "disks", "mixed", "mixed"])
    _install(history, theme)
    history.take_steps(THEMES.get(theme, MIXED), history.random.randint(1, 5))
    backup = history.state() | {"offline": _offline(history, 0.05)}
    history.take_steps(THEMES.get(theme, MIXED), history.random.randint(1, 6))
    truth = history.state() | {"offline": _offline(history, 0.15)}
    truth["complaints"], _ = proxmox.inspect(history.nodes)
    recording = {"theme": theme, "backup": backup, "truth": truth, "steps": list(history.steps)}
    recording |= {"refusals": history.refusals, "running": host.running_vms()}
    return recording | {"accident": accidents.cause(history, recording)}


def _install(history, theme):
    history.edit("make the host's keys", keys.of_installation(1), "pvecm")
    for name in history.random.sample(["files", "thin", "thin", "thick", "zfs", "ceph"], 2):
        if name not in history.tree.get("storage.cfg", "").split():
            cluster.create_storage(history, name)
    for name in ("boxes", "disks", "san"):
        if history.chance(0.5):
            cluster.create_storage(history, name)
    history.call("Storage::Config", "update", {"storage": "local", "content": "iso,backup"})
    cluster.change_user(history)
    history.call("Pool", "create_pool", {"poolid": cluster.POOLS[0]})
    guests.create_guest(history, "100", is_vm=True)
    for _ in range(history.random.randint(1, 2)):
        guests.create(history)
    for step in (*USUAL, *BEGINNINGS[theme]):
        if history.chance(0.7):
            history.attempt(step)


def _offline(history, probability):
    """Choose the pools that do not answer during the backup, or during the repair."""
    pools = sorted(json.loads(host.POOLS.read_text()))
    return [history.pick(pools)] if pools and history.chance(probability) else []
