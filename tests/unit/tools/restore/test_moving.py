"""``move-node --dead`` only says that a guest can run if nothing speaks against it."""

import pytest

from pmxcfs.core.pve.answers import Volume
from pmxcfs.tools.check import Context, Finding
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Reason
from pmxcfs.tools.restore.proposals.moving import plan_move
from tests.support.scenes.plans import snapshot

DISK = "nas:100/vm-100-disk-0.raw"
STORAGES = "nfs: nas\n\tserver s\n\texport /e\n\ndir: local\n\tpath /var/lib/vz\n"


def verdicts(line, listings):
    files = {"storage.cfg": STORAGES, "nodes/a/qemu-server/100.conf": f"scsi0: {DISK}\n{line}\n"}
    context = Context(Inventory(lambda _node, storage: listings.get(storage), "b"))
    plan = plan_move(snapshot(files), "a", "b", is_rename=False, ask=lambda *_: context)
    return {each.reason for each in plan.decisions if each.subject == 100} - {Reason.GUEST_MOVES}


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("serial0: socket", Reason.CAN_RUN),
        ("usb0: spice", Reason.CAN_RUN),
        ("rng0: source=/dev/urandom", Reason.CAN_RUN),
        ("#see /root/notes", Reason.CAN_RUN),
        ("ide2: none,media=cdrom", Reason.CAN_RUN),
        ("serial0: /dev/ttyS0", Reason.USES_HOST_DEVICE),
        ("parallel0: /dev/parport0", Reason.USES_HOST_DEVICE),
        ("ivshmem: size=8", Reason.USES_HOST_DEVICE),
        ("args: -device x", Reason.USES_HOST_DEVICE),
        ("rng0: source=/dev/hwrng", Reason.USES_HOST_DEVICE),
        ("ide2: cdrom,media=cdrom", Reason.USES_HOST_DEVICE),
        ("lxc.mount.entry: /dev/dri dev/dri none bind", Reason.USES_HOST_DEVICE),
        ("ide2: local:iso/a.iso,media=cdrom", Reason.VOLUMES_NOT_ON_NODE),
    ],
)
def test_a_resource_of_the_dead_host_is_named(line, reason):
    assert verdicts(line, {b"nas": {DISK: Volume(100)}, b"local": {}}) == {reason}


def test_the_new_node_is_asked_for_the_disks():
    assert verdicts("", {b"nas": {}}) == {Reason.VOLUMES_NOT_ON_NODE}
    assert verdicts("", {}) == {Finding.STORAGE_NOT_ASKED}
