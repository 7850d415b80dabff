"""Which answers the IPC proxy repeats by itself, and until when."""

import pytest

from pmxcfs.ipc.protocol import Client, RequestId, encode_response
from pmxcfs.ipc.response_cache import RESPONSES_BYTES_MAX, RESPONSES_MAX, ResponseCache, SharedPage

ROOT, GROUP = Client(1, 0, 0, 1 << 20), Client(2, 33, 33, 1 << 20)
MEMBERS = encode_response(RequestId.GET_MEMBERS)[:16]


class Rig:
    """A daemon that counts what it is asked, and the answers of its proxy."""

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


def test_an_answer_is_repeated_until_something_changes(rig):
    assert [rig.ask() for _ in range(3)] == [b"1"] * 3
    rig.daemon.advance()
    assert [rig.ask() for _ in range(3)] == [b"2"] * 3
    assert rig.daemon.counts() == {"get_members": 4}


def test_who_may_see_less_gets_an_answer_of_his_own(rig):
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
        (99, b""),  # a request that somebody adds
    ],
)
def test_changes_secrets_and_what_depends_on_the_time_reach_the_daemon(rig, request_id, payload):
    request = encode_response(request_id)[:16] + payload
    assert [rig.ask(request=request) for _ in range(2)] == [b"1", b"2"]


def test_what_changes_while_the_daemon_is_asked_ends_the_answer(rig):
    assert rig.answers.find(7, ROOT, MEMBERS) is None
    rig.daemon.advance()
    rig.answers.keep(7, b"from before")
    assert rig.answers.find(7, ROOT, MEMBERS) is None


def test_answers_are_bounded_in_number_and_size(rig):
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
