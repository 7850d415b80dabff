"""The messages of the fsync group: round trips, and nothing but ProtocolError for junk."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pmxcfs.core.errors import ProtocolError
from pmxcfs.daemon.replication.core import DIGEST_BYTES, Point
from pmxcfs.daemon.replication.fsync.messages import (
    MAGIC,
    MESSAGE_BYTES,
    FsyncMessageType,
    Message,
    NewerProtocolError,
    decode,
)

POINTS = st.builds(
    Point,
    st.integers(0, 2**64 - 1),
    st.binary(min_size=DIGEST_BYTES, max_size=DIGEST_BYTES),
)
MESSAGES = st.builds(Message, st.sampled_from(FsyncMessageType), POINTS)


@given(MESSAGES)
def test_message_round_trips(message):
    data = message.encode()
    assert len(data) == MESSAGE_BYTES
    assert decode(data) == message


@given(st.binary(max_size=2 * MESSAGE_BYTES))
def test_junk_raises_only_protocol_error(data):
    with pytest.raises(ProtocolError):
        decode(data)


@given(MESSAGES, st.data())
def test_any_changed_byte_is_detected(message, data):
    changed = bytearray(message.encode())
    place = data.draw(st.integers(0, len(changed) - 1))
    changed[place] ^= data.draw(st.integers(1, 255))
    with pytest.raises(ProtocolError):
        decode(bytes(changed))


@given(MESSAGES, st.data())
def test_truncated_or_extended_message_is_rejected(message, data):
    encoded = message.encode()
    for wrong in (
        encoded[: data.draw(st.integers(0, len(encoded) - 1))],
        encoded + data.draw(st.binary(min_size=1, max_size=50)),
    ):
        with pytest.raises(ProtocolError):
            decode(wrong)


@given(st.integers(2, 2**16 - 1), st.binary(max_size=100))
def test_newer_version_is_recognised_with_any_payload(version, rest):
    with pytest.raises(NewerProtocolError):
        decode(MAGIC + version.to_bytes(2, "little") + b"\1\0" + rest)


def test_message_encoding_is_stable():
    point = Point(5, bytes(range(16)))
    assert Message(FsyncMessageType.ASK, point).encode().hex() == (
        "706d7844010001000500000000000000000102030405060708090a0b0c0d0e0feb8df5bd"
    )
