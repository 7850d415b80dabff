"""What an administrator does to storages, logins, jobs and HA. Each function is a step."""

import json
import re

from tests.oracle import facts, host
from tests.oracle.history import NotPossibleError
from tests.oracle.host import NODE, STORAGES

USERS = ("ann@pve", "bob@pve", "eve@pam")
POOLS = ("sales", "lab")
TARGET = "iqn.2003-01.org.example:san"
LUNS = ("0.0.1.scsi-36001", "0.0.2.scsi-36002")

KINDS = {
    "files": {"type": "dir", "path": f"{STORAGES}/files"},
    "appliance": {"type": "vendor", "path": f"{STORAGES}/appliance", "token": "s3cr3t"},
    "thin": {"type": "lvmthin", "vgname": "vgthin", "thinpool": "data"},
    "thick": {"type": "lvm", "vgname": "vgthick"},
    "zfs": {"type": "zfspool", "pool": "rpool"},
    "ceph": {"type": "rbd", "pool": "rbdpool", "monhost": "192.0.2.2"},
    "boxes": {"type": "zfspool", "pool": "boxpool", "content": "rootdir"},
    "disks": {"type": "lvmthin", "vgname": "vgdisks", "thinpool": "data", "content": "images"},
    "san": {"type": "iscsi", "portal": "192.0.2.1", "target": TARGET, "content": "images"},
}
"""The storages that a history may have."""

# Storages


def create_storage(history, name):
    parameters = {"storage": name, "content": "images,rootdir"} | KINDS[name]
    if "path" not in parameters:
        pools = json.loads(host.POOLS.read_text())
        luns = {lun: {} for lun in LUNS if name == "san"}
        pools[facts.place_of(parameters)] = {"kind": parameters["type"], "volumes": luns}
        host.POOLS.write_text(json.dumps(pools))
    if name == "ceph":
        parameters["keyring"] = "[client.admin]\n\tkey = b3JhY2xlIQ==\n"
    if len(history.nodes) > 1 and name in ("files", "appliance", "thick"):
        parameters["shared"] = 1
    history.call("Storage::Config", "create", parameters)


def add_storage(history):
    places = {facts.place_of(keys) for keys in history.storages().values()}
    unused = [name for name, keys in KINDS.items() if facts.place_of(keys) not in places]
    create_storage(history, history.pick(unused))


def change_storage(history):
    name = history.pick(sorted(history.storages()))
    options = {
        "bwlimit": f"move={history.random.randint(1, 9)}000",
        "nodes": ",".join(history.nodes),
    }
    options |= {
        "dir": {"preallocation": history.pick(["off", "metadata"])},
        "zfspool": {"sparse": history.random.randint(0, 1)},
    }.get(history.storages()[name]["type"], {})
    key = history.pick(options)
    history.call("Storage::Config", "update", {"storage": name, key: options[key]})


def close_unused_storage(history):
    """Disable a storage, or restrict it to another node."""
    used = {volume.partition(":")[0] for guest in history.guests() for volume in guest.volumes()}
    name = history.pick(sorted(history.storages().keys() - used - {"local", "san", "san2"}))
    change = history.pick([{"disable": 1}, {"nodes": "elsewhere"}])
    history.call("Storage::Config", "update", {"storage": name, **change})


def open_storage(history):
    """Make a closed storage usable again, and return its name."""
    storages = history.storages().items()
    name = history.pick(name for name, keys in storages if not facts.serves(keys, "", NODE))
    history.call("Storage::Config", "update", {"storage": name, "delete": "disable,nodes"})
    return name


def allow_more_content(history):
    """Let a storage hold both kinds of guest, and return its name."""
    name = history.pick(name for name in ("boxes", "disks") if name in history.storages())
    history.call("Storage::Config", "update", {"storage": name, "content": "images,rootdir"})
    return name


def rename_storage(history):
    """Rename a storage with a script, in storage.cfg and in its guests."""
    old = history.pick(sorted(history.storages().keys() & KINDS.keys() - {"ceph"}))
    if host.running_vms():
        raise NotPossibleError
    texts = {
        path: re.sub(rf"(?m)^(?!\t)(\S+): {old}(:|$)", rf"\1: {old}2\2", history.tree[path])
        for path in ["storage.cfg", *(guest.path for guest in history.guests())]
    }
    changed = {path: text for path, text in texts.items() if text != history.tree[path]}
    history.edit(f"rename the storage {old} to {old}2", changed, "rename.sh")


# References to guests


def change_pool(history):
    name, vmid = history.pick(POOLS), history.pick(history.identities)
    pools = facts.pools(history.tree)
    if name not in pools:
        history.call("Pool", "create_pool", {"poolid": name})
    action = {"delete": 1} if vmid in pools.get(name, ()) else {"allow-move": 1}
    history.call("Pool", "update_pool", {"poolid": name, "vms": vmid, **action})


def _user(history):
    return history.pick(user for user in USERS if f"user:{user}:" in history.tree["user.cfg"])


def grant(history, path, delete=0):
    parameters = {"path": path, "users": _user(history), "delete": delete}
    history.call("ACL", "update_acl", parameters | {"roles": "PVEVMUser"})


def change_acl(history):
    granted = re.findall(r"^acl:1:(/[\w/]+):", history.tree["user.cfg"], re.MULTILINE)
    if granted and history.chance(0.3):
        grant(history, history.pick(granted), delete=1)
    else:
        grant(
            history, history.pick([*(f"/vms/{vmid}" for vmid in history.identities), "/pool/sales"])
        )


def change_user(history):
    user, note = history.pick(USERS), f"note {len(history.steps)}"
    if f"user:{user}:" in history.tree.get("user.cfg", ""):
        history.call("User", "update_user", {"userid": user, "comment": note})
        return
    password = {"password": f"secret {note}"} if user.endswith("@pve") else {}
    history.call("User", "create_user", {"userid": user, "comment": note, **password})
    if history.chance(0.5):
        add_second_factor(history, user)


def add_second_factor(history, user=None):
    """Write what Proxmox's Rust library would."""
    user = user or _user(history)
    factors = json.loads(history.tree.get("priv/tfa.cfg", '{"users":{}}'))
    entry = f"otpauth://totp/{user}?secret=ORACLE{len(history.steps)}"
    factors.setdefault("users", {})[user] = {
        "totp": [{"id": "phone", "created": 1, "entry": entry}]
    }
    text = json.dumps(factors, separators=(",", ":"), sort_keys=True)
    history.edit(f"add a second factor for {user}", {"priv/tfa.cfg": text}, "pvedaemon worker")
    history.call("User", "update_user", {"userid": user, "keys": "x"})


def change_password(history):
    user = history.pick(facts.passwords(history.tree))
    parameters = {"userid": f"{user}@pve", "password": f"new secret {len(history.steps)}"}
    history.call("AccessControl", "change_password", parameters)


def disable_user(history):
    history.call("User", "update_user", {"userid": _user(history), "enable": 0})


def delete_user(history):
    history.call("User", "delete_user", {"userid": _user(history)})


def revoke_token(history):
    user, name = history.pick(re.findall(r"(?m)^token:([^!]+)!(\w+)", history.tree["user.cfg"]))
    history.call("User", "remove_token", {"userid": user, "tokenid": name})


def rotate_key(history):
    path = history.pick(facts.KEYS)
    history.edit(f"replace {path}", {path: f"key number {len(history.steps)}\n"})


def remove_references_with_script(history):
    """Remove a VMID from pools, permissions and jobs, whether or not it is a guest."""
    vmid = history.pick(re.findall(r"\b10\d\b", history.tree["user.cfg"]))
    texts = {"user.cfg": re.sub(rf"(?m)^acl:1:/vms/{vmid}:.*\n", "", history.tree["user.cfg"])}
    texts["user.cfg"] = re.sub(rf"\b{vmid},|,?\b{vmid}\b", "", texts["user.cfg"])
    if "jobs.cfg" in history.tree:
        texts["jobs.cfg"] = history.tree["jobs.cfg"].replace(f"\texclude {vmid}\n", "")
    history.edit(f"remove the references to {vmid}", texts, "cleanup.sh")


def change_group(history):
    if "group:admins:" not in history.tree["user.cfg"]:
        history.call("Group", "create_group", {"groupid": "admins"})
        history.call("ACL", "update_acl", {"path": "/", "groups": "admins", "roles": "PVEAdmin"})
    groups = history.pick(["admins", "admins", ""])
    history.call("User", "update_user", {"userid": _user(history), "groups": groups})


def add_token(history):
    name = f"robot{len(history.steps)}"
    history.call("User", "generate_token", {"userid": _user(history), "tokenid": name})


def delete_job(history):
    name = history.pick(facts.sections(history.tree.get("jobs.cfg", "")))
    history.call("Backup", "delete_job", {"id": name})


def change_job(history):
    name = history.pick(["nightly", "nightly", "weekly"])
    some = history.random.sample(sorted(history.identities), k=max(1, len(history.identities) // 2))
    selection = history.pick(
        [{"vmid": ",".join(some)}, {"all": 1, "exclude": ",".join(some)}, {"all": 1}]
    )
    parameters = {"id": name, "schedule": f"{history.random.randint(1, 5)}:00", **selection}
    if name in facts.sections(history.tree.get("jobs.cfg", "")):
        history.call("Backup", "update_job", parameters)
    else:
        history.call("Backup", "create_job", parameters | {"storage": "local"})


def change_ha(history):
    guest = history.pick(guest for guest in history.guests() if "template" not in guest.main)
    if not history.is_managed(guest):
        state = "started" if history.is_running(guest) else "stopped"
        history.call("HA::Resources", "create", {"sid": guest.service, "state": state})
    elif history.chance(0.5):
        history.call("HA::Resources", "delete", {"sid": guest.service})
    else:
        restarts = history.random.randint(2, 5)
        history.call("HA::Resources", "update", {"sid": guest.service, "max_restart": restarts})


def change_ha_rule(history):
    """Put a resource into a rule, after taking it out of the one that has it."""
    guest = history.pick(guest for guest in history.guests() if history.is_managed(guest))
    rules = facts.sections(history.tree.get("ha/rules.cfg", ""))
    for name, keys in rules.items():
        if guest.service in (resources := keys["resources"].split(",")):
            if others := ",".join(each for each in resources if each != guest.service):
                parameters = {"rule": name, "type": "node-affinity", "resources": others}
                history.call("HA::Rules", "update_rule", parameters)
            else:
                history.call("HA::Rules", "delete_rule", {"rule": name})
    parameters = {"rule": f"home{len(history.steps)}", "type": "node-affinity"}
    parameters |= {"nodes": history.pick(history.nodes), "resources": guest.service}
    history.call("HA::Rules", "create_rule", parameters)


def change_matcher(history):
    """Write what Proxmox's Rust library would. The mode decides what the conditions mean."""
    conditions = ["match-field exact:type=vzdump", "match-severity error"]
    mode, count = history.pick([("any", 2), ("all", 1)])
    lines = [*history.random.sample(conditions, count), f"mode {mode}", "target mail-to-root"]
    entries = facts.entries(history.tree.get("notifications.cfg", ""))
    name = history.pick(["alerts", "alerts", "pager"])
    entries[name] = f"matcher: {name}\n" + "".join(f"\t{line}\n" for line in lines)
    texts = {"notifications.cfg": "\n".join(entries.values())}
    history.edit(f"set the matcher {name} to {lines}", texts, "pvedaemon worker")


def add_cron_job(history):
    job = f"{len(history.steps) % 60} 2 * * 6 root vzdump --all 1 --quiet 1 --storage local\n"
    text = history.tree.get("vzdump.cron", 'PATH="/usr/sbin:/usr/bin:/sbin:/bin"\n\n') + job
    history.edit("add a job to vzdump.cron", {"vzdump.cron": text})


def change_firewall(history):
    guest = history.guest()
    parameters = {"node": NODE, "vmid": guest.vmid, "enable": 1}
    parameters["policy_in"] = history.pick(["ACCEPT", "DROP", "REJECT"])
    history.call("Firewall::VM" if guest.is_vm else "Firewall::CT", "set_options", parameters)


def change_datacenter(history):
    options = {"keyboard": history.pick(["de", "fr", "en-us"]), "max_workers": len(history.steps)}
    history.call("DataCenterConfig", "write", options)
