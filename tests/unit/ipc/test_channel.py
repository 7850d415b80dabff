"""The channel between IPC proxy and daemon delivers frames of any size intact and in order."""

import socket

import pytest

from pmxcfs.ipc.channel import BUFFER_BYTES, RESPONSE, Channel


@pytest.fixture
def ends():
    one, other = (Channel(end, RESPONSE) for end in socket.socketpair())
    yield one, other
    one.close()
    other.close()


def test_frames_arrive_whole_and_in_order_through_a_full_socket(ends):
    sender, receiver = ends
    sizes = [0, 1, BUFFER_BYTES - RESPONSE.size, BUFFER_BYTES, 3 * BUFFER_BYTES, 5, 0, 70_000] * 3
    for number, size in enumerate(sizes):
        sender.send(RESPONSE.pack(size, number), bytes([number]) * size)
    assert sender.unsent
    came = []
    while len(came) < len(sizes):
        came += [(number, body) for (number,), body in receiver.receive() or ()]
        sender.flush_unsent()
    assert came == [(number, bytes([number]) * size) for number, size in enumerate(sizes)]
    assert receiver.receive() == []


def test_receiver_detects_a_closed_peer(ends):
    one, other = ends
    one.send(RESPONSE.pack(2, 1), b"hi")
    one.close()
    other.send(RESPONSE.pack(0, 1))
    assert other.receive() == [([1], b"hi")]
    assert other.receive() is None
    assert not other.unsent
