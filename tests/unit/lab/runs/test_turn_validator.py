"""The validator of consistency under a lock: violations, and excused cases."""

import pytest

FOLDER = "lab/turns.0"


def turn(story, node, at_s, found, left, outcome="ok"):
    who = {"client": node, "node": node}
    story.call("turn-look", FOLDER, at_s, at_s + 0.1, value=found, **who)
    story.call("turn-change", FOLDER, at_s + 0.2, at_s + 0.3, value=left, outcome=outcome, **who)


def test_lock_holder_that_sees_stale_state_is_a_violation(story):
    turn(story, "node1", 1, "a", "b")
    turn(story, "node2", 2, "b", "c")
    turn(story, "node1", 3, "b", "d")
    assert story.complaint("turns") == (
        f"The client node1 held the lock of /etc/pve/{FOLDER}, "
        "but did not see the changes of node2, which held it before"
    )
    assert story.finding("turns").examined == 2


@pytest.mark.parametrize("why", ["unknown outcome", "cut off", "another daemon"])
def test_stale_state_is_excused_where_consistency_is_not_guaranteed(story, why):
    turn(story, "node1", 1, "a", "b", "unknown" if why == "unknown outcome" else "ok")
    turn(story, "node2", 2, "a", "c")
    if why == "cut off":
        story.fault(1, 5, "isolate", node="node1")
    elif why == "another daemon":
        story.binaries["node2"] = "/usr/bin/pmxcfs"
    assert (story.violations("turns"), story.finding("turns").excused) == ([], 1)


def test_estale_is_a_violation_even_without_the_lock(story):
    story.call("turn-peek", f"{FOLDER}/a", 1, 2, outcome="unknown", errno="ESTALE")
    assert (
        story.complaint("turns") == f"node1 got ESTALE (stale file handle) in /etc/pve/{FOLDER}/a"
    )
