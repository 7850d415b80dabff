"""Which damage in a restored host is a failure, and which is the price of a new machine."""

from pathlib import Path

import pytest

from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.plan import Plan
from pmxcfs.tools.restore import result_check
from pmxcfs.tools.restore.proposals.installations import ThisHost
from pmxcfs.tools.timeline.lookup import PastVersion
from tests.support.scenes.plans import snapshot
from tests.unit.tools.restore.scene import DISK, STORAGES, VM, advised, another_vm, lister, vm

OTHER, OTHER_DISK = "nodes/pve/qemu-server/101.conf", "tank:vm-101-disk-0"
FILES = {"storage.cfg": STORAGES, VM: vm(), OTHER: another_vm(101)}
RESTORED_MS = 1000


@pytest.fixture
def checked(monkeypatch):
    def check(files, volumes, offline=(), versions=None):
        monkeypatch.setattr(result_check.lookup, "versions_of", lambda _: versions or {})
        monkeypatch.setattr(result_check, "confirmed", lambda step, *_: step)
        context = Context(Inventory(lister(volumes, offline), "pve"))
        result, plan = ThisHost("pve", snapshot(files), True, b"", b"", {}), Plan()
        paths = result.snapshot.files
        result_check.add_remaining_damage(plan, result, paths, lambda *_: context, RESTORED_MS)
        return [each.subject for each in plan.failures], advised(plan)

    return check


@pytest.mark.parametrize(
    ("volumes", "offline", "damaged"),
    [
        ([DISK, OTHER_DISK], (), []),
        ([], ["tank"], []),
        ([], (), []),
        (None, (), []),
        ([OTHER_DISK], (), [100]),
    ],
    ids=["healthy", "offline", "new storage", "no Proxmox VE", "destroyed since"],
)
def test_a_missing_disk_only_counts_on_a_storage_with_other_disks(
    checked, volumes, offline, damaged
):
    assert checked(FILES, volumes, offline) == (damaged, [])


def test_a_damaged_backup_fails_and_names_an_older_one(checked):
    older = {100: [PastVersion(VM.encode(), vm().encode(), 0, archive=Path("OLD"))]}
    found = checked(FILES | {VM: ""}, [DISK, OTHER_DISK], versions=older)
    assert found == ([100], ["restore OLD 100"])


def test_the_users_of_a_new_installation_do_not_make_a_backup_without_users_damaged(checked):
    users = PastVersion(b"user.cfg", b"user:root@pam:1:0::::::\n", RESTORED_MS + 1, before=3)
    files = FILES | {"user.cfg": ""}
    assert checked(files, [DISK, OTHER_DISK], versions={b"user.cfg": [users]}) == ([], [])
