"""A guest only counts as stopped by a sample that has just been taken."""

import time

import pytest

from pmxcfs.tools.system import proxmox

GUEST = b"nodes/node2/qemu-server/100.conf"
UNKNOWN = "guest 100 may be running (no pvestatd reports its state)"


@pytest.mark.parametrize(
    ("samples", "objection"),
    [
        ([("stopped", 0)], None),
        ([("stopped", 60)], UNKNOWN),
        ([("stopped", -3600)], UNKNOWN),
        ([("running", 250)], "guest 100 is running"),
        ([("stopped", 9), ("running", 0)], "guest 100 is running"),
        ([("stopped", 3610), ("stopped", 3600)], None),  # that node's clock is behind
    ],
)
def test_an_old_sample_is_no_evidence_that_a_guest_is_stopped(monkeypatch, samples, objection):
    monkeypatch.setattr(proxmox, "SAMPLE_WAIT_S", 0)
    lines = [
        f"pve-vm-9.0/100:0:a:{state}:0:{time.time() - age_s:.0f}:1\n" for state, age_s in samples
    ]

    def read(path):
        return (lines.pop(0) if lines[1:] else lines[0]).encode() if path == b".rrd" else b""

    assert proxmox.GuestActivity(read).objection(GUEST) == objection
