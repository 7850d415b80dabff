"""A seeded model of a Proxmox VE host or cluster: a backup, a week, an accident, and a verdict.

The model knows the truth outside /etc/pve: where each guest is, which disks on which node have its
newest data, and which keys Ceph and the backup server expect. It imports nothing of pmxcfs.
"""

import random
import re
from dataclasses import dataclass

KEYS = (
    *("priv/ceph.client.admin.keyring", "priv/ceph/rbd.keyring", "ceph/ceph.client.crash.keyring"),
    *("priv/storage/pbs.pw", "priv/storage/pbs.enc", "priv/vendor/san.conf", "pve-www.key"),
)
CERTIFICATE = "pve-root-ca.pem"
CEPH = "[global]\nmon_host = 10.97.0.1\n"
IDS, LEASES = "virtual-guest/used-guest-ids", "sdn/pve-ipam-state.json"


@dataclass
class Guest:
    vmid: int
    kind: str
    node: str
    volume: str
    uid: str
    ha: str | None
    is_running: bool
    memory: int = 512
    size_gib: int = 8
    snapshots: str = ""

    @property
    def path(self):
        return f"nodes/{self.node}/{self.kind}/{self.vmid}.conf"

    @property
    def sid(self):
        return f"{'ct' if self.kind == 'lxc' else 'vm'}:{self.vmid}"

    @property
    def text(self):
        disk = "rootfs" if self.kind == "lxc" else "scsi0"
        settings = f"memory: {self.memory}\nmeta: uid={self.uid}\n"
        return f"{settings}{disk}: {self.volume},size={self.size_gib}G\n{self.snapshots}"

    @property
    def storage(self):
        return self.volume.partition(":")[0]


def corosync_conf(nodes):
    node = "node {{\nname: {1}\nnodeid: {0}\nring0_addr: 10.97.0.{0}\n}}\n"
    listed = "".join(node.format(*each) for each in enumerate(nodes, 1))
    totem = "totem {\nversion: 2\ncluster_name: demo\nconfig_version: 1\n}\n"
    return f"nodelist {{\n{listed}}}\nquorum {{\nprovider: corosync_votequorum\n}}\n{totem}"


class World:
    """One node or three. ``files`` and ``directories`` are /etc/pve after the last event."""

    def __init__(self, seed, nodes=("pve", "pve2", "pve3"), conf=None):
        self.random, self.nodes = random.Random(seed), nodes
        self.is_cluster = len(nodes) > 1
        self.conf = (conf or corosync_conf(nodes)) if self.is_cluster else ""
        self.pair, self.nas = (self.random.sample(nodes, min(2, len(nodes))) for _ in range(2))
        self.appended = ""  # to storage.cfg
        self.guests, self.used, self.revoked = {}, set(), set()
        self.keys = {path: self._word() for path in (*KEYS, CERTIFICATE, "fingerprint")}
        self.root_key = self._word()
        self.tokens = {f"ann@pve!{name}": self._word() for name in ("ci", "dns", "old")}
        self.directories = {"nodes"} | {
            f"nodes/{node}{below}" for node in nodes for below in ("", "/lxc", "/qemu-server")
        }
        for _ in range(self.random.randint(3, 7)):
            self._create()
        self.files = self.healthy_files()
        self.backup, self.backup_directories = dict(self.files), set(self.directories)
        for guest in self.guests.values():
            if self.random.random() < 0.2:  # vzdump runs at night too
                self.backup[guest.path] = f"lock: backup\n{guest.text}"

    def live_a_week(self):
        for _ in range(self.random.randint(3, 10)):
            guest = self.random.choice([*self.guests.values()])
            match self.random.randrange(13):
                case 0 | 1:
                    guest.node = self.random.choice(self._nodes_of(guest.volume))
                case 2:
                    guest.volume = f"rbd:vm-{guest.vmid}-disk-{self.random.randint(1, 99)}"
                case 3:
                    self._create()
                case 4:  # it is destroyed, and its VMID is used again
                    guest.uid, guest.memory = self._word(), 64
                case 5:
                    self.keys[self.random.choice([*self.keys])] = self._word()
                case 6:
                    self.tokens["ann@pve!ci"] = self._word()
                    self.tokens.pop("ann@pve!old", None)
                    self.revoked.add("ann@pve!old")
                case 7:
                    guest.memory *= 2
                case _:
                    self._administer(guest)
        self.files = self.healthy_files()

    def _administer(self, guest):
        match self.random.randrange(5):
            case 0:
                guest.size_gib += 4
            case 1:
                guest.snapshots += f"\n[{self._word()}]\nsnaptime: 1\n"
            case 2:  # an upgrade renews it, with the same key
                self.keys[CERTIFICATE] = self._word()
            case 3:
                self.keys["priv/storage/offsite.enc"] = self._word()
            case 4:  # two scripts append, the second without an empty line
                self.appended = "\ndir: usb\n\tpath /usb\n\tshared 1\ndir: iso\n\tpath /iso\n"
                self._create("usb")

    def live_after_a_takeover(self, files):
        """Each moved guest that can start runs for a day, so its new node has its newest data."""
        self.files = dict(files)
        for guest in self.guests.values():
            node = _path_of(guest.vmid, files).split("/")[1]
            if self._can_run(guest, node):
                guest.node = node

    def have_an_accident(self):
        """Damage something, and return what its owner would ask to get back."""
        guest = self.random.choice([*self.guests.values()])
        what = self.random.choice([str(guest.vmid), f"{guest.kind}/{guest.vmid}.conf", guest.path])
        match self.random.randrange(9):
            case 0:
                self.files, self.directories = {}, set()
                what = ""
            case 1:
                del self.files[guest.path]
            case 2:
                self.files[guest.path] = re.sub(r".*size=.*\n", "", guest.text)
            case 3:
                what = f"nodes/{guest.node}"
                home = f"{what}/"
                self.files = {x: y for x, y in self.files.items() if not x.startswith(home)}
                self.directories = {x for x in self.directories if not f"{x}/".startswith(home)}
            case 4:
                what = self.random.choice(["storage.cfg", "user.cfg", "jobs.cfg"])
                self.files[what] = ""
            case 5:
                what = "storage.cfg"
                self.files[what] = self.files[what].partition("\n\n")[2]
            case 6:
                what = "ceph.conf"
                self.files[what] = CEPH.replace("mon_host", "typo")
            case 7 | 8:
                self.files[guest.path] = guest.text.replace("memory", "typo")
        return what

    def healthy_files(self):
        guests = self.guests.values()
        first, second, last = self.nodes if self.is_cluster else self.nodes * 3
        managed = [each for each in guests if each.ha]
        return {
            **{each.path: each.text for each in guests},
            **{f"firewall/{each.vmid}.fw": f"[RULES]\nIN ACCEPT # {each.uid}\n" for each in guests},
            **{path: key for path, key in self.keys.items() if path != "fingerprint"},
            **({"corosync.conf": self.conf} if self.is_cluster else {}),
            "priv/pve-root-ca.key": self.root_key,
            "ceph.conf": CEPH,
            "storage.cfg": "rbd: rbd\n\tpool rbd\n\n"
            "lvmthin: thin\n\tvgname pve\n\tthinpool data\n\n"
            f"zfspool: tank\n\tpool tank\n\tnodes {','.join(self.pair)}\n\n"
            "nfs: nas\n\texport /x\n\tserver nas\n\tpath /mnt/pve/nas\n"
            f"\tnodes {','.join(self.nas)}\n\nvendor: san\n\tportal san\n\n"
            f"pbs: pbs\n\tserver pbs\n\tdatastore d\n\tfingerprint {self._fingerprint()}\n"
            + self.appended,
            "replication.cfg": "".join(
                f"local: {x.vmid}-0\n\ttarget {min({*self.pair} - {x.node})}\n\tsource {x.node}\n\n"
                for x in guests
                if x.storage == "tank" and self.is_cluster
            ),
            "jobs.cfg": "".join(
                f"vzdump: job{number}\n\tschedule 2:00\n\tall 1\n\tnode {node}\n\tstorage pbs\n"
                f"\tprune-backups keep-last={number}\n\n"
                for number, node in enumerate(self.nodes, 1)
            ),
            "ha/resources.cfg": "".join(
                f"{x.sid.replace(':', ': ')}\n\tstate {x.ha}\n\n" for x in managed
            ),
            "ha/rules.cfg": "".join(
                f"node-affinity: r{x.vmid}\n\tnodes {last}:2,{second}:1\n\tresources {x.sid}\n"
                "\tstrict 1\n\n"
                for x in managed
            ),
            "user.cfg": "user:ann@pve:1:0::::::\n"
            + "".join(f"token:{name}:0:1::\n" for name in self.tokens),
            "priv/token.cfg": "".join(f"{name} {value}\n" for name, value in self.tokens.items()),
            "sdn/zones.cfg": f"simple: lan\n\tipam pve\n\tnodes {first},{last}\n",
            "sdn/ipams.cfg": "pve: pve\n",
            LEASES: f'{{"leases": {sorted(self.used)}}}',
            IDS: "".join(f"{vmid}\n" for vmid in sorted(self.used)),
            "vendor.cfg": f"array: one\n\tnodes {first},{last}\n",
        }

    def faults_of_keys(self, files):
        """Yield the keys and the state in use that a command has changed or removed."""
        for path in (*self.keys, LEASES, IDS):
            if self.files.get(path, files.get(path)) != files.get(path):
                yield f"a key or state in use was reverted: {path}"
        secrets = {"priv/token.cfg": self.tokens["ann@pve!ci"], "storage.cfg": self._fingerprint()}
        for path, secret in secrets.items():
            if secret in self.files.get(path, "") and secret not in files[path]:
                yield f"a key or state in use was reverted: {path}"

    def faults_of_named_restore(self, files, said, what, *, is_success):
        """Yield what is wrong after the restore of one file, directory or guest."""
        yield from self.faults_of_keys(files)
        yield from self._faults_of_storages(files)
        named = [
            x for x in self.guests.values() if str(x.vmid) in what or what == f"nodes/{x.node}"
        ]
        own = {what, *(_path_of(guest.vmid, files) for guest in named)}
        for path, _ in files.items() ^ self.files.items():
            if path not in own:
                yield f"a file has changed that was not named: {path}"
        for guest in named:
            if not _is_named_in(guest.vmid, re.findall("missing too.*", said)):
                yield from self._faults_of_guest(guest, files, said, is_success)
        if is_success and not named and files[what] == self.files[what]:
            yield f"a file is not restored: {what}"
        if is_success and "typo" in "".join(files.values()):
            yield "the damage stays"
        if not is_success and not self._has_excuse(named, what):
            yield "the restore fails without a reason"

    def faults_of_way_back(self, files):
        """Yield the guests that are away from the node with their newest data."""
        for guest in self.guests.values():
            if guest.storage in ("tank", "thin") and guest.path not in files:
                yield f"a guest is back on an outdated disk: {guest.vmid}"

    def faults_of_rollback(self, files, directories, said, *, is_success):
        """Yield what is wrong after a rollback, and the commands that it has advised."""
        yield from self.faults_of_keys(files)
        yield from self._faults_of_storages(files)
        for name in self.revoked:
            if name in files.get("user.cfg", ""):
                yield f"a revoked login returns: {name}"
        if not files.get("user.cfg") and (is_success or "user.cfg" not in said):
            yield "the logins stay lost, and the plan does not say so"
        for guest in self.guests.values():
            yield from self._faults_of_guest(guest, files, said, is_success)
        if files.get("corosync.conf", "") != self.conf or self.backup_directories - directories:
            yield "the cluster would not work after a restart"
        if any(f": {name}\n" not in files["storage.cfg"] for name in ("rbd", "tank", "pbs")):
            yield "a storage is not restored"
        if is_success and files["ceph.conf"] != CEPH:
            yield "ceph.conf stays damaged"
        if not is_success and not self._has_excuse(self.guests.values()):
            yield "the rollback fails without a reason"

    def faults_of_takeover(self, files, said, dead, heir):
        """Yield what is wrong after the guests of a dead node were moved."""
        for path, text in self.files.items():
            may_change = path in ("storage.cfg", "replication.cfg") or f"/{dead}/" in path
            if not may_change and files.get(path) != text:
                yield f"the owner's policy was changed: {path}"
        old, new = (re.findall(r"nodes (.*)", x["storage.cfg"]) for x in (self.files, files))
        if old[0] != new[0] or not {*old[1].split(",")} <= {*new[1].split(",")}:
            yield "a node has lost a storage, or got another's disks"
        for guest in (each for each in self.guests.values() if each.node == dead):
            is_moved = files.get(guest.path.replace(f"/{dead}/", f"/{heir}/")) == guest.text
            is_left_to_ha = guest.ha in ("started", "stopped")
            if is_moved != (self._can_run(guest, heir) and not is_left_to_ha):
                yield f"a guest is moved to where it cannot run, or not at all: {guest.vmid}"
            replica = min({*self.pair} - {dead})
            names_replica = _is_named_in(guest.vmid, re.findall(rf".*replica on {replica}\b", said))
            if not is_left_to_ha and names_replica != (guest.storage == "tank"):
                yield f"a disk is described wrongly: {guest.volume}"
            if is_moved and guest.volume.startswith("nas") and heir not in new[1].split(","):
                yield f"a guest has lost its storage: {guest.vmid}"
        yield from _faults_of_replication(files)

    def faults_of_rename(self, files, said, old, new):
        """Yield what is wrong after a rename."""
        for path, text in self.files.items():
            wanted = text
            if path in ("storage.cfg", "replication.cfg", "jobs.cfg", "ha/rules.cfg"):
                wanted = re.sub(rf"(\t(nodes?|source|target) (.*,)?){old}\b", rf"\g<1>{new}", text)
            if files.get(path.replace(f"nodes/{old}/", f"nodes/{new}/")) != wanted:
                yield f"a file is not as the new name needs it: {path}"
        if re.search(r"(storage|user|ipams|token)\.cfg still names", said):
            yield "a word that is no node is listed"
        if old != self.nodes[1] and not ("sdn/zones.cfg" in said and "vendor.cfg" in said):
            yield "a reference that stays is not listed"

    def _faults_of_guest(self, guest, files, said, is_success):
        vmid, path = guest.vmid, _path_of(guest.vmid, files)
        old = self.backup.get(_path_of(vmid, self.backup), "")
        is_doubted = _is_named_in(vmid, re.findall("not checked: .*", said))
        text, was_intact = files.get(path, ""), self.files.get(guest.path) == guest.text
        if path and path != guest.path and (guest.is_running or not is_doubted):
            yield f"a guest can run twice, or is away from its disks: {vmid}"
        job = re.search(rf"local: {vmid}-0\n(\t.*\n)*", files.get("replication.cfg", ""))
        if path and path != guest.path and job and "disable" not in job[0]:
            yield f"replication overwrites the newest data: {vmid}"
        is_right = guest.uid in text and f"{guest.volume}," in text
        is_placed = guest.path in self.files or not guest.is_running
        is_last_revision = guest.path not in self.files and text == guest.text
        is_claimed = is_success and not is_last_revision
        is_promised = guest.uid in old and (is_claimed or (self._fits(guest) and is_placed))
        is_written = text != self.files.get(guest.path, "")
        if is_written and text not in (guest.text, old.removeprefix("lock: backup\n")):
            yield f"a guest has a version that never existed: {vmid}"
        if not is_right and (was_intact or ((is_promised or is_written) and not is_doubted)):
            yield f"a guest has lost its disks or its identity: {vmid}"
        if is_promised and (re.search("memory.*\n", old)[0] not in text or "lock:" in text):
            yield f"a guest is not restored: {vmid}"
        for part in (f"size={guest.size_gib}G", guest.snapshots):
            if part in self.files.get(guest.path, "") and part not in text:
                yield f"a guest no longer fits its disks or snapshots: {vmid}"
        if was_intact and guest.uid not in old:
            for name in (f"firewall/{vmid}.fw", "ha/resources.cfg", "replication.cfg"):
                parts = (x for x in self.files[name].split("\n\n") if str(vmid) in name + x)
                if any(part not in files[name] for part in parts):
                    yield f"a newer guest's policy was changed: {name}"
        yield from _faults_of_replication(files)

    def _faults_of_storages(self, files):
        """Proxmox VE only sees a section that follows an empty line."""
        before, after = (
            {*re.findall(r"(?:\A|\n\n)\w+: (.*)", x.get("storage.cfg", ""))}
            for x in (self.files, files)
        )
        for guest in self.guests.values():
            if guest.storage in before - after and guest.volume in files.get(guest.path, ""):
                yield f"a guest has lost its storage: {guest.vmid}"

    def _fits(self, guest):
        """Whether the backup's version describes a guest's present disks and snapshots."""
        old = self.backup.get(_path_of(guest.vmid, self.backup), "")
        return old.partition("meta:")[2] == guest.text.partition("meta:")[2]

    def _has_excuse(self, guests, what=""):
        """Whether something that was asked for must stay, or the backup lacks what was lost."""
        if self.appended and what in ("", "storage.cfg"):  # Proxmox VE cannot read it
            return True
        sensitive = (*self.keys, "ceph.conf", "priv/token.cfg", "user.cfg", "replication.cfg")
        for path in (each for each in sensitive if what in ("", each)):
            if self.files.get(path) != self.backup.get(path) and path in self.backup:
                return True
        if what in ("", "storage.cfg") and self._fingerprint() not in self.backup["storage.cfg"]:
            return True
        return any(
            (x.is_running and x.path not in self.files)
            or (not self._fits(x) and (_path_of(x.vmid, self.backup) or x.path not in self.files))
            for x in guests
        )

    def _can_run(self, guest, node):
        return node in {"tank": self.pair, "thin": [guest.node]}.get(guest.storage, self.nodes)

    def _create(self, storage=None):
        vmid, choice = 100 + len(self.used), self.random.choice
        volume = f"{storage or choice(['rbd', 'thin', 'tank', 'nas', 'san'])}:vm-{vmid}-disk-0"
        ha = choice([None, None, "started", "stopped", "disabled", "ignored"])
        runs = ha == "started" or (ha is None and choice([True, False]))
        node, kind = choice(self._nodes_of(volume)), choice(["lxc", "qemu-server"])
        self.guests[vmid] = Guest(vmid, kind, node, volume, self._word(), ha, runs)
        self.used.add(vmid)

    def _nodes_of(self, volume):
        return {"tank": self.pair, "nas": self.nas}.get(volume.partition(":")[0], self.nodes)

    def _fingerprint(self):
        return self.keys["fingerprint"].encode().ljust(32).hex(":")

    def _word(self):
        return "".join(self.random.choices("abcdefghijklmnopqrstuvwxyz", k=20))


def _is_named_in(vmid, lines):
    """Whether one of these lines has a VMID, alone or in a range."""
    ranges = re.findall(r"(?<![\w-])(\d+)(?:-(\d+))?\b", " ".join(lines))
    return any(int(first) <= vmid <= int(last or first) for first, last in ranges)


def _path_of(vmid, files):
    return next((path for path in files if path.endswith(f"/{vmid}.conf")), None)


def _faults_of_replication(files):
    for vmid, target in re.findall(
        r"local: (\d+)-0\n\ttarget (.*)", files.get("replication.cfg", "")
    ):
        if f"/{target}/" in (_path_of(vmid, files) or ""):
            yield f"a guest is replicated to its own node: {vmid}"
