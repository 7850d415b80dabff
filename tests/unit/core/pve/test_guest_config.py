"""What tells two guests with one VMID apart, for merge, undo and restore."""

import pytest

from pmxcfs.core.pve.guests import is_same_guest

UID_A, UID_B = (b"meta: ctime=1,uid=%b\nsmbios1: uuid=a" % (x * 20) for x in (b"a", b"b"))
NET = b"net0: name=eth0,hwaddr=BC:24:11:00:00:0A\n"


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (UID_A, UID_B, False),
        (UID_A, b"smbios1: uuid=A\r\n", True),
        (b"meta: ctime=1\nsmbios1: uuid=a", b"meta: ctime=1\nsmbios1: uuid=b", False),
        (b"meta: ctime=1\nsmbios1: uuid=a", b"meta: ctime=1", None),
        (b"meta: ctime=1", b"meta: ctime=2\n[snapshot]\nsmbios1: uuid=a", False),
        (NET, NET.lower() + b"net1: hwaddr=BC:24:11:00:00:0B", True),
        (NET, NET.replace(b"0A", b"0B"), False),
        (b"hostname: web", b"hostname: web", None),
    ],
)
def test_the_most_reliable_mark_that_both_files_have_decides(one, other, expected):
    assert is_same_guest(one, other) is is_same_guest(other, one) is expected
