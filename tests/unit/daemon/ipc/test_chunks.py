"""Responses in chunks: their boundaries, abandoned transfers, and the limit on memory."""

import struct
from errno import EINVAL

import pytest

from pmxcfs.daemon.ipc.chunks import GET_CHUNK, KEPT_BYTES_MAX, Chunks
from pmxcfs.daemon.ipc.protocol import CHUNKED, encode_response

BUFFER_BYTES = 50
REFUSED = (GET_CHUNK, 40, -EINVAL, 4, 0)


def header(message):
    return struct.unpack_from("<i4xi4xi4xI4xI", message)


def fetch(chunks, client, index, request_id=GET_CHUNK | CHUNKED):
    return chunks.answer(client, struct.pack("<i4xi4xI", request_id, 20, index), BUFFER_BYTES)


@pytest.mark.parametrize(("size", "flags"), [(0, 4), (10, 4), (11, 2)])
def test_a_chunk_is_the_last_if_the_rest_fits(size, flags):
    first = Chunks().first(1, encode_response(6 | CHUNKED, bytes(size)), BUFFER_BYTES)
    assert header(first) == (6, 40 + min(size, 10), 0, flags, 0)


@pytest.mark.parametrize("other", [(2,), (1, 6), (1, GET_CHUNK)])
def test_any_other_request_ends_a_transfer(other):
    chunks = Chunks()
    chunks.first(1, encode_response(6 | CHUNKED, bytes(30)), BUFFER_BYTES)
    fetch(chunks, 1, *other)
    assert header(fetch(chunks, 1, 1)) == REFUSED


def test_idle_clients_lose_their_responses_before_one_that_keeps_fetching():
    chunks, response = Chunks(), encode_response(6 | CHUNKED, bytes(KEPT_BYTES_MAX // 10))
    for client in range(100):
        chunks.first(client, response, BUFFER_BYTES)
        assert header(fetch(chunks, 0, client + 1)) == (GET_CHUNK, 50, 0, 2, client + 1)
    assert 0 < sum(header(fetch(chunks, client, 1)) != REFUSED for client in range(1, 100)) < 10
