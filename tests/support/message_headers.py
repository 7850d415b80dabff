"""Encodes and decodes the headers of group messages, for tests that inspect or craft messages."""

from typing import NamedTuple

from pmxcfs.daemon.replication import wire


class BaseHeader(NamedTuple):
    """The fields that all headers have."""

    type: int
    subtype: int
    protocol_version: int
    time_s: int


class NormalHeader(NamedTuple):
    """The header of an application message."""

    subtype: int
    protocol_version: int
    time_s: int
    count: int

    def encode(self):
        return wire.encode_normal(*self)


def decode_base(data):
    """Return the beginning of any message's header."""
    return BaseHeader(*wire.header_of(data)[:4])


def decode_normal(data):
    """Return the header and the payload of an application message."""
    return NormalHeader(*wire.header_of(data)[1:]), data[wire.NORMAL_BYTES :]
