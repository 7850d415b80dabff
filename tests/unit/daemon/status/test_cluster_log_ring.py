"""The ring buffer of the cluster log: offsets, wraparound, and invalid rings."""

import struct

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.daemon.status.cluster_log import RING_BYTES, Ring, decode_ring, rounded_size
from pmxcfs.daemon.status.log_entry import new_entry


def entry(uid, text=b"x" * 1000):
    return new_entry(
        uid=uid, time_s=1000, pid=1, priority=6, node=b"n", ident=b"root", tag=b"t", text=text
    )


def head(ring):
    size, newest = struct.unpack_from("<2I", bytes(ring))
    return size, newest


@pytest.mark.parametrize(("spare", "is_first"), [(8, False), (0, True)])
def test_entry_that_would_reach_the_end_wraps_around(spare, is_first):
    base = entry(1, b"")
    rooms = [4096] * 31 + [RING_BYTES - 8 - 31 * 4096 - 2048, 2048 - spare]
    ring = Ring(entry(1, b"x" * (room - base.size_bytes)) for room in rooms[:-1])
    last = entry(2, b"x" * (rooms[-1] - base.size_bytes))
    assert rounded_size(last) == rooms[-1]
    ring.add(last)
    assert head(ring)[1] == (8 if is_first else RING_BYTES - 2048)


def test_the_oldest_entry_is_not_shown_if_its_link_is_stale():
    """The link points to the place of the newest entry. The C daemon stops before this entry."""
    round_length = (RING_BYTES - 8) // rounded_size(entry(1))
    ring = Ring(entry(uid) for uid in range(2 * round_length))
    walked, shown = list(ring.walk()), list(ring.walk(stops_early=True))
    assert len(walked) == round_length
    assert shown == walked[:-1]


def test_only_the_unterminated_entry_is_skipped():
    data = bytearray(bytes(Ring(entry(uid, b"x") for uid in (1, 2, 3))))
    place = 8 + rounded_size(entry(1, b"x"))
    data[place + 44 + 2 + 5 + 2 + 1] = 0x58  # the NUL of the message
    assert [found.uid for found in decode_ring(bytes(data))] == [3, 1]


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(8),
        struct.pack("<2I", 100, 8) + bytes(50),
        struct.pack("<2I", RING_BYTES, RING_BYTES - 8) + bytes(RING_BYTES - 8),
        struct.pack("<2I", RING_BYTES, 4 * RING_BYTES) + bytes(RING_BYTES - 8),
        struct.pack("<2I", RING_BYTES, 3) + bytes(RING_BYTES - 8),
    ],
)
def test_invalid_ring_is_refused(data):
    with pytest.raises(ProtocolError):
        decode_ring(data)


def test_ring_with_cyclic_links_is_refused():
    data = bytearray(bytes(Ring(entry(uid, b"x") for uid in (1, 2))))
    newest = struct.unpack_from("<I", data, 4)[0]
    for link in (newest, RING_BYTES - 2048):
        broken = bytearray(data)
        struct.pack_into("<I", broken, newest, link)
        broken[RING_BYTES - 2048 : RING_BYTES - 1900] = broken[newest : newest + 148]
        with pytest.raises(ProtocolError):
            decode_ring(bytes(broken))
