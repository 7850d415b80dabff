"""The checks of the CPG contract accept valid behaviour, and detect violations."""

import re

import pytest

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from tests.support.cpg_contract import check_contract

A, B, C = (Member(NodeId(number), Pid(100 + number)) for number in (1, 2, 3))
SENT = {A: [b"a1", b"a2", b"a3"], B: [b"b1", b"b2"], C: [b"c1"]}


def change(*members):
    return ConfigurationChange(members)


def message(text):
    sender = {"a": A, "b": B, "c": C}[text[0]]
    return Delivered(sender, text.encode())


def messages(text):
    return [message(word) for word in text.split()]


BROKEN = {
    "a message before the first change": ({A: messages("a1")}, "not a member"),
    "a message after leaving": (
        {A: [change(A, B), *messages("a1 a2 a3"), change(B), message("b1")]},
        "not a member",
    ),
    "a message of a stranger": ({A: [change(A), *messages("b1")]}, "not in"),
    "a message twice": ({A: [change(A, B), *messages("b1 b1")]}, "more than once"),
    "a message that nobody sent": ({A: [change(A, B), *messages("b7")]}, "never sent"),
    "a sender's messages out of order": ({A: [change(A, B), *messages("b2 b1")]}, "out of order"),
    "two orders": (
        {
            A: [change(A, B, C), *messages("b1 c1"), change(A)],
            B: [change(A, B, C), *messages("c1 b1"), change(B)],
        },
        "two orders",
    ),
    "a message that only one of two got": (
        {
            A: [change(A, B, C), *messages("b1 c1"), change(A, B), message("b2")],
            B: [change(A, B, C), *messages("b1"), change(A, B), message("b2")],
        },
        "heard different things",
    ),
    "a message on different sides of a change": (
        {
            A: [change(A, B, C), *messages("b1 c1 b2"), change(A, B)],
            B: [change(A, B, C), *messages("b1 c1"), change(A, B), message("b2")],
        },
        "heard different things",
    ),
    "a parting that one side missed": (
        {
            A: [change(A, B), change(A), change(A, B)],
            B: [change(A, B)],
        },
        "how often they were together",
    ),
}


@pytest.mark.parametrize("name", BROKEN)
def test_contract_violation_is_detected(name):
    logs, complaint = BROKEN[name]
    sent = {**SENT, **{me: _own(log, me) for me, log in logs.items()}}
    with pytest.raises(AssertionError, match=re.escape(complaint)):
        check_contract(logs, sent, is_settled=True)


@pytest.mark.parametrize("got", ["a1 a3", "a1 a2", "a2 a1 a3", "a1 a2 a3 a3"])
def test_lost_reordered_or_duplicated_own_messages_are_detected(got):
    with pytest.raises(AssertionError, match="sent 3"):
        check_contract({A: [change(A), *messages(got)]}, SENT, is_settled=True)


def test_isolated_member_may_only_miss_its_last_messages():
    check_contract({A: [change(A), *messages("a1 a2")]}, SENT, is_settled=False)
    with pytest.raises(AssertionError, match="sent 3"):
        check_contract({A: [change(A), *messages("a1 a3")]}, SENT, is_settled=False)


def _own(log, me):
    return [event.data for event in log if isinstance(event, Delivered) and event.sender == me]
