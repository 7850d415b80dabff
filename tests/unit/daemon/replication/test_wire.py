"""Headers as bytes; whole messages are in ``tests/golden``."""

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.wire import StateHeader
from tests.support.message_headers import NormalHeader, decode_base
from tests.support.scenes.stage import EPOCH


def test_times_are_truncated_to_32_bits():
    for header in (NormalHeader(5, 1, 0x1_0000_0007, 7), StateHeader(3, 1, 0x1_0000_0007, EPOCH)):
        assert decode_base(header.encode()).time_s == 7


@pytest.mark.parametrize(
    ("decode", "size"),
    [
        (wire.header_of, 16),
        (wire.decode_state, 32),
        (wire.decode_verify_request, 8),
        (wire.decode_verify, 40),
    ],
)
def test_short_messages_are_refused(decode, size):
    decode(bytes(size))
    with pytest.raises(ProtocolError, match=f"^malformed .*: {size - 1} bytes$"):
        decode(bytes(size - 1))
