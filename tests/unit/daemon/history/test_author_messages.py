"""The messages by which nodes announce the authors of their changes."""

import pytest

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.operations import Create
from pmxcfs.daemon.history.author_messages import AuthorAnnouncer
from pmxcfs.daemon.history.author_tracker import Caller
from pmxcfs.daemon.replication.events import Delivered
from tests.support.scenes.history import ANN

SENDER = Member(NodeId(2), Pid(7))


async def test_one_message_covers_all_changes_of_a_process_except_ha_status(node):
    sent, heard, caller = [], [], Caller(iter([ANN]))
    await caller.wait()
    announcer = AuthorAnnouncer(lambda note: None)
    announcer.multicast = sent.append
    commits = [node.apply(Create(b"f%d" % number)) for number in range(100)]
    for commit in (*commits, node.apply(Create(b"lrm_status.tmp.1"))):
        announcer.add(commit, caller)
    assert announcer.announce()
    [message] = sent
    AuthorAnnouncer(heard.append).receive([Delivered(SENDER, message)])
    assert heard == [(ANN, [commit.key for commit in commits])]


@pytest.mark.parametrize(
    "message",
    [b"", b"\xff", b"[]", b"{}", b'{"authors":[[[7],[]]]}', b'{"authors":[[[],[[1e999,1]]]]}'],
)
def test_a_malformed_message_is_ignored(message):
    heard = []
    AuthorAnnouncer(heard.append).receive([Delivered(SENDER, message)])
    assert not heard
