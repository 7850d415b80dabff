"""A single host with a few storages, on which the tests plan restores."""

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve.answers import Volume
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.plan import unit_at
from pmxcfs.tools.restore.arguments import selection_of
from pmxcfs.tools.restore.proposals.evidence import LastChange, Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.installations import Source
from pmxcfs.tools.timeline.lookup import PastVersion
from pmxcfs.tools.timeline.recorded import Timeline
from pmxcfs.tools.wording.text import next_commands
from tests.support.scenes.plans import applied, snapshot

VM, CT = "nodes/pve/qemu-server/100.conf", "nodes/pve/lxc/100.conf"
TANK = "zfspool: tank\n\tpool tank\n\n"
STORAGES = f"{TANK}lvmthin: thin\n\tthinpool data\n\tvgname pve\n"
DISK = "tank:vm-100-disk-0"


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


def past(path, previous, **facts):
    """Return a history in which revision 7 has replaced a file's previous content."""
    return LastChange(path.encode(), previous.encode(), **{"changed": 7} | facts)


def timeline_of(observed, files, before_backup):
    """Return the history in which these last changes have led to the present files."""
    texts, revisions = {}, []

    def digest(text):
        texts[sha256(text).digest()] = text
        return sha256(text).digest()

    for last in (*observed.guests.values(), *observed.files.values(), *before_backup):
        after = files.get(last.path)
        for each in (last, *last.earlier) if last.previous else ():
            action, state = ("delete", None) if after is None else ("write", digest(after))
            number, time_ms = each.changed, 10_000 * each.changed
            revisions.append(Revision(
                number, time_ms, time_ms, number, 1, "pve", action, last.path, None, 0, False,
                state, digest(each.previous), False, Author("vi"), time_ms,
            ))  # fmt: skip
            after = each.previous
    for path, last in observed.files.items():  # a directory goes with its last file
        directory = path.rpartition(b"/")[0]
        own = [each for each in revisions if each.path.startswith(directory + b"/")]
        if (
            own
            and last.previous
            and directory
            and not any(x.startswith(directory + b"/") for x in files)
        ):
            removal = max(own, key=lambda each: each.number)
            revisions.append(removal._replace(path=directory, replaced=None))
    return Timeline(sorted(revisions, key=lambda each: each.number), texts.get)


def lister(volumes, offline=()):
    def owner(volume):
        return int(volume.split("-")[1]) if "-disk-" in volume else None

    def list_volumes(_node, storage):
        own = [each for each in volumes if each.startswith(f"{storage.decode()}:")]
        return None if storage.decode() in offline else {x: Volume(owner(x)) for x in own}

    return None if volumes is None else list_volumes


def restored(present, backup, *names, volumes=None, recorded=None, offline=(), **options):
    """Plan a restore, check that a second one changes nothing, and return the files and the plan.

    ``volumes`` are those on the storages, and ``recorded`` those that the backup lists. Without
    them, the host has no Proxmox VE. ``planned`` are those in the places where the backup has its
    storages. A file that is None is missing.
    """
    trees = ({"storage.cfg": STORAGES} | files for files in (present, backup))
    before, old = (snapshot({x: y for x, y in each.items() if y is not None}) for each in trees)
    choices = {
        key: options.pop(key) for key in ("is_exact", "keys", "later_guests") if key in options
    }
    selection = selection_of(names, Source(Tree.new(), old, b"", {}, []), **choices)
    inventory = Inventory(lister(volumes, offline), "pve", lister(recorded))
    is_single_file = options.pop("is_single_file", False)
    context = Context(inventory, read=options.pop("read", None), is_single_file=is_single_file)
    context = replace(context, planned=Inventory(lister(options.pop("planned", None))))
    context = replace(context, public_key=options.pop("public_key", context.public_key))
    if older := options.pop("older", None):  # the files in an older archive
        options["versions_of"] = lambda units: {
            unit: [PastVersion(path.encode(), text.encode(), 0, archive=Path("OLD"))]
            for path, text in older.items()
            if (unit := unit_at(path.encode())) in units
        }
    before_backup = options.pop("before_backup", ())
    if before_backup:
        options["versions_of"] = lambda _units: {
            unit_at(x.path): [PastVersion(x.path, x.previous, 0, before=x.changed)]
            for x in before_backup
        }
    observed = Observed("pve", is_standalone=True, **options)
    observed = replace(observed, timeline=timeline_of(observed, before.files, before_backup))
    plan = plan_rollback(before, old, observed, selection, context)
    files, directories = applied(before, plan.changes)
    again = plan_rollback(snapshot(files, directories), old, observed, selection, context)
    assert again.changes == []
    return files, plan


def advised(plan):
    """Return the next commands of a plan, without the program's name."""
    return [each.removeprefix("pmxcfs-ctl ") for each in next_commands(plan.next_steps, "B")]
