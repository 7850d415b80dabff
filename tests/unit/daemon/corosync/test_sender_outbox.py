"""The outbox preserves the order of messages, and enforces its limits."""

from itertools import count
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pmxcfs.daemon.corosync import sender
from pmxcfs.daemon.corosync.sender import BATCH_BYTES_MAX, Outbox

MESSAGES_MAX, BYTES_MAX = 3, 10
STEPS = ["put", "put all", "start", "start some", "undo", "deliver", "lose", "take back"]


class Model:
    """A list-based model of the queued messages and those in flight."""

    def __init__(self):
        self.waiting = []
        self.under_way = []

    def may_start(self):
        size_bytes = sum(map(len, [*self.under_way, *self.waiting[:1]]))
        fits = len(self.under_way) < MESSAGES_MAX and size_bytes <= BYTES_MAX
        return bool(self.waiting) and (fits or not self.under_way)

    def start(self):
        self.under_way.append(self.waiting.pop(0))
        return self.under_way[-1]


@pytest.mark.tier("ci")
@patch.multiple(sender, MESSAGES_IN_FLIGHT_MAX=MESSAGES_MAX, BYTES_IN_FLIGHT_MAX=BYTES_MAX)
@settings(max_examples=500)
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.lists(st.integers(1, 12), max_size=4))))
def test_next_message_is_sent_as_soon_as_allowed_after_any_history(history):
    outbox, model, numbers = Outbox(), Model(), count()
    for step, sizes in history:
        messages = [bytes([next(numbers) % 256]) * size for size in sizes]
        if step == "put":
            outbox.waiting += messages
            model.waiting += messages
        elif step == "put all":
            outbox.put_all(iter(messages))
            model.waiting += messages
        elif step == "start" and model.may_start():
            assert outbox.start() == model.start()
        elif step == "start some":
            assert outbox.start_some() == [model.start() for _ in iter(model.may_start, False)]
        elif step == "undo" and model.under_way:
            model.waiting.insert(0, model.under_way.pop())
            outbox.undo_start(model.waiting[0])
        elif step == "deliver" and model.under_way:
            model.under_way.pop(0)
            outbox.note_delivered()
        elif step == "lose":
            model.under_way.clear()
            outbox.clear_in_flight()
        elif step == "take back":
            assert set(outbox.drain()) <= set(model.waiting)
            model.waiting.clear()
        assert bool(outbox.waiting and outbox.has_room) == model.may_start()


def test_batch_size_in_bytes_is_limited():
    outbox = Outbox()
    large = b"x" * (BATCH_BYTES_MAX // 2)
    outbox.waiting += (large, large, b"3")
    assert outbox.start_some() == [large, large]


@patch.object(sender, "MESSAGES_IN_FLIGHT_MAX", 1)
def test_messages_are_generated_lazily_and_only_generated_ones_are_returned():
    outbox = Outbox()
    messages = iter([b"1", b"2", b"3"])
    outbox.put_all(messages)
    outbox.waiting.append(b"4")
    assert outbox.start_some() == [b"1"]
    assert outbox.drain() == [b"2", b"4"]
    assert list(messages) == [b"3"]
