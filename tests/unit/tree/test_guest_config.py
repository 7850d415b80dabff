"""What tells two guests with one VMID apart, for merge, undo and restore."""

import pytest

from pmxcfs.tree.guest_config import identities_of


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (b"meta: ctime=1\nsmbios1: uuid=a", b"meta: ctime=1\nsmbios1: uuid=b", (b"a", b"b")),
        (b"meta: ctime=1\nsmbios1: uuid=a", b"meta: ctime=1", (b"a", b"")),
        (b"meta: ctime=1", b"meta: ctime=2\n[snapshot]\nsmbios1: uuid=a", (b"1", b"2")),
        (b"hostname: web", b"hostname: web", (b"", b"")),
    ],
)
def test_the_current_uuid_identifies_a_guest_or_else_its_creation_time(one, other, expected):
    assert identities_of(one, other) == expected
