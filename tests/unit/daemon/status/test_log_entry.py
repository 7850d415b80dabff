"""Encoding of log entries: sizes, truncation, and invalid entries."""

import struct

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.daemon.status.log_entry import (
    ENTRY_BYTES_MAX,
    decode_entry,
    digest,
    escape_message,
    new_entry,
)


def entry(text=b"hi", ident=b"root@pam", tag=b"tag"):
    return new_entry(
        uid=1, time_s=1000, pid=777, priority=6, node=b"node1", ident=ident, tag=tag, text=text
    )


@pytest.mark.parametrize("length", range(4015, 4035))
@pytest.mark.parametrize("character", ["ä", '"', "\t", "x"])
def test_message_truncated_within_an_escape_still_fits(character, length):
    long = entry(b"L" * length + character.encode() * 10)
    assert long.size_bytes <= ENTRY_BYTES_MAX
    assert decode_entry(long.encode()) == long


def test_long_name_is_truncated_but_its_digest_covers_more():
    name = bytes(range(1, 256)) + b"more"
    long = entry(ident=name)
    assert long.ident == name[:254]
    assert long.ident_digest == digest(name[:255] + b"other") != digest(name[:254])


def test_last_four_bytes_are_ignored():
    assert decode_entry(entry().encode()[:-4] + b"junk") == entry()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(47),
        entry().encode() + b"\0",
        entry().encode()[:-1],
        entry().encode().replace(b"root@pam\0", b"root@pamX"),
        entry().encode().replace(b"hi\0", b"hiX"),
        bytes(48),
        bytes(40) + struct.pack("<I", 2**32 - 1) + bytes(100),
        bytes(40) + struct.pack("<I", 5000) + bytes(5004),
    ],
)
def test_malformed_entry_is_refused(data):
    with pytest.raises(ProtocolError):
        decode_entry(data)


@pytest.mark.parametrize(
    ("text", "form"),
    [
        (b'quote " back\\ tab\t nl\n end', b'quote \\" back\\ tab#009 nl#010 end'),
        ("utf8 ä€ end".encode(), b"utf8 \\u00e4\\u20ac end"),
        (b"\x01\x7f\x1f", b"#001#127#031"),
        ("\x80\U0001f600\uffff".encode(), b"\\u0080\\uffff"),
        (b'\xff "quoted" \x07\x7f ok', b'? \\"quoted\\" #007? ok'),
        (b"ends\0here", b"ends"),
    ],
)
def test_a_message_is_logged_in_printable_ascii(text, form):
    assert escape_message(text, 1000) == form
