"""The two halves of an earlier release's journal. tests/golden has real journals."""

import struct
from zlib import crc32

import pytest

from pmxcfs.core.storage.legacy_logs import journal_in
from pmxcfs.core.storage.spool import RECORD


def half(number, versions, follows=0, *, has_caught_up=False):
    """Return a half with empty messages, and its last checksum."""
    content = struct.pack("<8sIIQ24x", b"pmxjrnl1", number, follows, has_caught_up)
    content, checksum = content + struct.pack("<I", crc32(content)), number
    for version in versions:
        header = RECORD.pack(0, version, 0, 0, 0, 0, 1)
        checksum = crc32(header, checksum)
        content += header + struct.pack("<I", checksum)
    return content.ljust(8 * 2**20, b"\0"), checksum


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("surviving", "has_caught_up", "replays"),
    [
        ([1, 2], False, {7: [1, 2, 3], 8: [3]}),
        ([1, 2], True, {8: [3]}),
        ([1], False, {7: [1], 8: [3]}),
    ],
)
def test_each_mark_gets_the_messages_up_to_a_gap(order, surviving, has_caught_up, replays):
    later, _ = half(8, [3], half(7, [1, 2])[1], has_caught_up=has_caught_up)
    found, _, _ = journal_in(b"".join([half(7, surviving)[0], later][::order]))
    assert {mark: [each.version for each in found[mark]] for mark in found} == replays
