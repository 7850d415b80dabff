"""Our daemon and the C daemon give the same IPC responses, errors included.

Needs the C daemon's executable: PMXCFS_REFERENCE=/path/to/its/pmxcfs. The comparison excludes
requests for which the C daemon's response is unspecified.
"""

import os
from errno import EACCES, EPERM

import pytest
from pmxcfs_lab.eventually import eventually

from tests.e2e.nodes import ask, name, vmid

pytestmark = pytest.mark.needs("reference")

OURS, THEIRS = "node1", "node2"
WITHIN_S = 60.0

ROOT, WWW_DATA, NOBODY = 0, 33, 65534
SET_STATUS, GET_STATUS, FILE, LOG, GET_LOG, PROPERTY, TOKEN, PROPERTIES = 4, 5, 6, 7, 8, 11, 12, 13

# Of three values of one property, 9.1.6 returns another than later versions.
CONFIG = (
    b"name: first\nname: second\nlock:\ttab \n tags: no\nblank: \n"
    b'quote: a"b\\c\nempty:\nend: 1\n'
    b"bytes: \xe2\x82 \xf0\x9f\x98 \xed\xa0\x80 \xc0\xaf \xe2\x82\xac\t\r\x01\x7f\xc3\n"
    b"[snap]\nsnapshot: 1\n"
)


@pytest.fixture(scope="module")
def lab(make_lab):
    lab = make_lab(2, binaries={THEIRS: os.environ["PMXCFS_REFERENCE"]})
    for directory in ("priv", "nodes/x/priv", "nodes/node1/qemu-server"):
        run(lab, "mkdir", "-p", f"/etc/pve/{directory}")
    for path, content in (
        ("file", b"content"),
        ("empty", b""),
        ("priv/token.cfg", b"root@pam!a 1\nroot@pam!b 2"),
        ("nodes/x/priv/key", b"secret"),
        ("nodes/node1/qemu-server/100.conf", CONFIG),
        ("nodes/node1/qemu-server/101.conf", b""),
        ("nodes/node1/qemu-server/102.conf", b"name: unended"),
    ):
        run(lab, "sh", "-c", 'cat > "$0"', f"/etc/pve/{path}", stdin=content)
    lab.trees_are_equal()
    return lab


def run(lab, *command, stdin=b""):
    ended = lab.exec(OURS, *command, stdin=stdin)
    assert ended.exit_status == 0, ended.stderr


SWEEP = [
    (number, bytes(size))
    for number in (*range(15), 99)
    for size in (0, 1, 4, 5, 15, 16, 17, 255, 256, 257, 511, 512, 513)
]

EDGES = [
    *((FILE, path) for path in (b"file\0", b"//file\0", b"file/\0", b"fileX", b"\0", b"x", b".\0")),
    *((FILE, path) for path in (b"nodes\0", b"file/x\0", b"empty\0", b"none\0", b"fi\0le\0")),
    *((FILE, path) for path in (b"priv/token.cfg\0", b"nodes/x/priv/key\0", b"local/x\0")),
    *((TOKEN, text) for text in (b"root@pam!a 1\0", b"root@pam!b 2\0", b"root@pam!a 1", b"\0")),
    *((TOKEN, text) for text in (b"a\nb\0", b"a\0b\0", b"root@pam!a \0", b"\n\0")),
    *((PROPERTY, vmid(100) + prop + b"\0") for prop in (b"name", b"lock", b"tags", b" tags", b"")),
    *((PROPERTY, vmid(100) + prop + b"\0") for prop in (b"quote", b"empty", b"blank", b"snapshot")),
    *((PROPERTY, vmid(100) + prop) for prop in (b"namX", b"n", b"end\0x", b"Name\0")),
    *((PROPERTY, vmid(number) + b"name\0") for number in (1, 99, 101, 102, 103, 2**32 - 1)),
    *((PROPERTY, vmid(number)) for number in (1, 100, 103)),
    *((PROPERTIES, vmid(number) + rest) for number in (100, 103) for rest in (b"", b"\1")),
    (PROPERTY, vmid(100) + b"bytes\0"),
    (LOG, b"\6\2\2i\0t\0m"),
    (PROPERTIES, vmid(100) + b"\3name\0lock\0end\0"),
    (PROPERTIES, vmid(100) + b"\2end\0name\0"),
    (PROPERTIES, vmid(100) + b"\2name\0name\0"),
    (PROPERTIES, vmid(100) + b"\2name\0"),
    (PROPERTIES, vmid(100) + b"\1name\0end\0"),
    (PROPERTIES, vmid(100) + b"\1name"),
    (PROPERTIES, vmid(100) + b"\1Name\0"),
    (PROPERTIES, vmid(100) + b"\2name\0\0"),
    (PROPERTIES, vmid(7) + b"\1name\0"),
    (PROPERTIES, vmid(103) + b"\0name\0"),
    (SET_STATUS, name(b"kv/big") + bytes(32_769)),
    (SET_STATUS, name(b"nodeip") + b"no NUL"),
    (SET_STATUS, name(b"nodeip") + bytes(257)),
    (GET_STATUS, name(b"kv/none") + name(b"node1")),
    (GET_STATUS, name(b"kv/none") + name(b"nowhere")),
    (LOG, b"\6\2\2i\0t\0"),
    (LOG, b"\6\2\2ixt\0m\0"),
    (LOG, b"\6\2\2i\0txm\0"),
    (LOG, b"\6\377\2i\0t\0m\0"),
    (LOG, b"\10\2\2i\0t\0m\0"),
]


@pytest.mark.parametrize("gid", [ROOT, WWW_DATA])
@pytest.mark.parametrize("questions", [SWEEP, EDGES], ids=["sweep", "edges"])
def test_both_implementations_give_the_same_responses(lab, questions, gid):
    ours, theirs = (ask(lab, node, questions, gid, gid) for node in (OURS, THEIRS))
    assert isinstance(ours, list)
    assert isinstance(theirs, list)
    for question, our, their in zip(questions, ours, theirs, strict=True):
        assert our[0] == their[0], question
        if question[0] in (FILE, PROPERTY, PROPERTIES, TOKEN):
            assert our[1] == their[1], question


def test_value_published_on_one_implementation_is_readable_on_the_other(lab):
    for teller, other in ((OURS, THEIRS), (THEIRS, OURS)):
        value = f"of {teller}\0".encode()
        assert ask(lab, teller, [(SET_STATUS, name(b"kv/told") + value)]) == [(0, b"")]
        question = (GET_STATUS, name(b"kv/told") + name(teller.encode()))

        def check(other=other, question=question, value=value):
            assert ask(lab, other, [question]) == [(0, value)]

        eventually(check, within_s=WITHIN_S)


def test_www_data_cannot_read_private_keys(lab):
    question = [(FILE, b"nodes//x/priv/key\0")]
    assert ask(lab, OURS, question, WWW_DATA, WWW_DATA) == [(EPERM, b"")]


def test_unauthorised_user_gets_eacces(lab):
    assert ask(lab, THEIRS, [], NOBODY, NOBODY) == -1
    assert ask(lab, OURS, [], NOBODY, NOBODY) == EACCES
