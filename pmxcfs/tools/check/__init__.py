"""Checks the result of a plan, for every command that writes: what would be newly wrong?

The check compares the files before and after the plan. For a lost file, its last revision stands
for "before". It objects if the plan causes one of these:

- ``guests``: a volume, snapshot, saved state, pending change or lock is dropped or moves to another
  slot, unless the storage shows that the volume does not exist. Or one of them returns, and the
  storage does not confirm it. Or an enlarged disk gets its old size. Or a guest gets another
  parent snapshot or another identity, or shares an identity or a volume.
- ``references``: a reference stops resolving, or would apply to another guest than it was made for.
  Two storages use one pool or path, HA rules conflict, or a secret returns without its owner.
- ``sdn``: a subnet lacks its record in IPAM, or somebody has locked SDN.
- ``planned_storages``: with its planned definition, a storage lacks a volume, or allows less.
- ``locks``: the lock of a file is on another node, which cannot be reached.
- ``verdicts``: a mask, such as Proxmox's ten asterisks, would become the value of a secret. Or
  Proxmox's own parser drops a unit of the result, or a line of a unit that exists. Its other
  complaints are notes.

If a planner seems to need a special case, this list usually lacks a line.

The findings are decisions:

- A ``WARNING`` is an objection. Its subject is the guest, the entry or the file that the plan
  changes, and that the command should leave out. The operator can accept those in ``ACCEPTABLE``.
- ``UNCHECKED`` says that Proxmox VE could not be asked.
- An ``EFFECT`` does no harm. For example, a lost guest returns, but cannot start yet.
"""

from pmxcfs.core.pve.files import HA_RESOURCES
from pmxcfs.core.pve.needs import STORAGE, Configuration, needs_of_entry, needs_of_guest
from pmxcfs.tools.check.comparison import (
    ACCEPTABLE,
    Ask,
    Comparison,
    Context,
    Finding,
    ask_nothing,
)
from pmxcfs.tools.check.guests import check_guests
from pmxcfs.tools.check.locks import check_locks
from pmxcfs.tools.check.planned_storages import check_planned_storages
from pmxcfs.tools.check.references import check_references
from pmxcfs.tools.check.sdn import check_sdn
from pmxcfs.tools.check.verdicts import check_masks, check_verdicts
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import Files

__all__ = [
    "ACCEPTABLE",
    "Ask",
    "Context",
    "Finding",
    "ask_nothing",
    "check_result",
    "orphaned_resources",
    "unavailable_storages",
]


def check_result(before: Files, after: Files, context: Context) -> list[Decision]:
    """Return what is wrong with the files after a plan, and was not wrong before it."""
    comparison = Comparison(before, after, context)
    checks = (
        check_guests,
        check_references,
        check_planned_storages,
        check_sdn,
        check_locks,
        check_masks,
        check_verdicts,
    )
    return [*dict.fromkeys(finding for check in checks for finding in check(comparison))]


def unavailable_storages(files: Files) -> dict[int, set[bytes]]:
    """Return the storages that each guest needs and cannot use on its node."""
    tree = Configuration(files)
    needs = {vmid: needs_of_guest(path, files[path]) for vmid, path in tree.places.items()}
    return {
        vmid: {each.name for each in own if each.what == STORAGE and not tree.provides(each)}
        for vmid, own in needs.items()
    }


def orphaned_resources(files: Files) -> list[bytes]:
    """Return the names of the HA resources whose guest is missing, or is of the other type."""
    tree = Configuration(files)
    return [
        name
        for name, text in tree.entries(HA_RESOURCES).items()
        if any(x.types and not tree.provides(x) for x in needs_of_entry(HA_RESOURCES, name, text))
    ]
