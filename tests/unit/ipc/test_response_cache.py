"""Which responses the IPC proxy caches, and when they are invalidated."""

import pytest

from pmxcfs.ipc.protocol import Client, RequestId, encode_response
from pmxcfs.ipc.response_cache import RESPONSES_BYTES_MAX, RESPONSES_MAX, ResponseCache, SharedPage

ROOT, GROUP = Client(1, 0, 0, 1 << 20), Client(2, 33, 33, 1 << 20)
MEMBERS = encode_response(RequestId.GET_MEMBERS)[:16]


class Rig:
    """A fake daemon that counts its requests, and the response cache of its proxy."""

    def __init__(self):
        self.daemon = SharedPage()
        self.answers = ResponseCache(SharedPage(self.daemon.fd))
        self.asked = 0

    def ask(self, client=ROOT, request=MEMBERS, answer=b""):
        known = self.answers.find(1, client, request)
        if known is None:
            self.asked += 1
            known = answer or b"%d" % self.asked
            self.answers.keep(1, known)
        return known


@pytest.fixture
def rig():
    return Rig()


def test_response_is_cached_until_the_generation_changes(rig):
    assert [rig.ask() for _ in range(3)] == [b"1"] * 3
    rig.daemon.advance()
    assert [rig.ask() for _ in range(3)] == [b"2"] * 3
    assert rig.daemon.counts() == {"get_members": 4}


def test_responses_are_cached_per_privilege_and_buffer_size(rig):
    assert [rig.ask(client) for client in (ROOT, GROUP, ROOT, GROUP)] == [b"1", b"2", b"1", b"2"]
    assert rig.ask(ROOT._replace(buffer_bytes=4096)) == b"3", "the first may be too long for it"


@pytest.mark.parametrize(
    ("request_id", "payload"),
    [
        (RequestId.SET_STATUS, b""),
        (RequestId.LOG, b""),
        (RequestId.GET_METRICS, b""),
        (RequestId.VERIFY_TOKEN, b""),
        (RequestId.GET_FILE, b"//priv/authkey.key\0"),
        (RequestId.GET_FILE, b"nodes/x/priv/key"),
        (99, b""),  # a request type that may be added later
    ],
)
def test_writes_secrets_and_time_dependent_requests_are_not_cached(rig, request_id, payload):
    request = encode_response(request_id)[:16] + payload
    assert [rig.ask(request=request) for _ in range(2)] == [b"1", b"2"]


def test_response_is_not_cached_if_the_generation_changed_meanwhile(rig):
    assert rig.answers.find(7, ROOT, MEMBERS) is None
    rig.daemon.advance()
    rig.answers.keep(7, b"from before")
    assert rig.answers.find(7, ROOT, MEMBERS) is None


def test_cache_is_bounded_in_entries_and_bytes(rig):
    for number in range(2 * RESPONSES_MAX):
        rig.ask(request=MEMBERS + b"%d" % number)
    known = [rig.answers.find(1, ROOT, MEMBERS + b"%d" % n) for n in range(2 * RESPONSES_MAX)]
    assert len(known) - known.count(None) == RESPONSES_MAX
    rig.daemon.advance()
    large = bytes(RESPONSES_BYTES_MAX // 2)
    for number in range(3):
        rig.ask(request=MEMBERS + b"%d" % number, answer=large)
    known = [rig.answers.find(1, ROOT, MEMBERS + b"%d" % number) for number in range(3)]
    assert [answer is not None for answer in known] == [True, False, False]
