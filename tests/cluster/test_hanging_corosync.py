"""A member that leaves a hung corosync withdraws its unsent messages."""

import pytest

from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered, Disconnected

pytestmark = pytest.mark.needs("root", "corosync")


def await_return(member):
    """Wait until a disconnected member is notified that it has rejoined."""

    def is_back(events):
        since = events[events.index(Disconnected()) :]
        return any(isinstance(event, ConfigurationChange) for event in since)

    member.wait_for(is_back, "joined again")


def test_messages_unread_by_stopped_corosync_are_never_delivered(corosyncs):
    with corosyncs.member(1) as member, corosyncs.member(2) as other:
        other.await_members(member.me, other.me)
        corosyncs.pause(1)
        try:
            member.send("never", 50)
            member.process.await_line("done")
            member.leave(permanently=False)
            member.wait_for(lambda events: Disconnected() in events, "disconnected")
        finally:
            corosyncs.resume(1)
        await_return(member)
        other.await_members(member.me, other.me)
        member.send("after", 1)
        other.await_delivered(1)
        delivered = [event.data for event in other.events if isinstance(event, Delivered)]
        assert delivered == [b"after-0"]


def test_blocked_fragmented_message_does_not_prevent_leaving(corosyncs):
    with corosyncs.member(1) as member:
        member.await_members(member.me)
        corosyncs.pause(1)
        try:
            member.send("large", 2, pad=3_000_000)
            member.process.await_line("done")
            member.leave(permanently=False)
            member.wait_for(lambda events: Disconnected() in events, "disconnected")
        finally:
            corosyncs.resume(1)
        await_return(member)
        member.send("after", 1)
        member.wait_for(lambda events: Delivered(member.me, b"after-0") in events, "the message")
