"""The validator of monotonic reads: violations, and valid histories."""

import pytest
from pmxcfs_lab.runs.text import ABSENT, TORN


def test_reads_that_follow_the_writes_are_fine(story):
    story.read(ABSENT, 0.5)
    for number in range(1, 4):
        story.read(story.update(number, number * 1.0), number + 0.5)
    assert story.finding("monotony").examined == 4
    assert story.violations("monotony") == []


def test_reading_older_content_than_before_is_a_violation(story):
    first, second = story.update(1, 1.0), story.update(2, 2.0)
    story.read(second, 3.0)
    story.read(first, 4.0)
    assert story.complaint("monotony") == (
        "node2 read /etc/pve/f and got outdated content, from the write of node1 at 0:01.0, "
        "after it had already seen the write of node1 at 0:02.0"
    )


def test_file_that_disappears_is_a_violation(story):
    story.read(story.update(1, 1.0), 2.0)
    story.read(ABSENT, 3.0)
    assert len(story.violations("monotony")) == 1


@pytest.mark.parametrize(("c_node", "count"), [("node1", 1), ("node2", 1), ("node3", 2)])
def test_the_c_daemon_excuses_a_missing_file_but_no_older_content(story, c_node, count):
    story.look(0.1, c_node, sync=None)
    first, second = story.update(1, 1.0), story.update(2, 2.0)
    for number, found in enumerate((second, first, ABSENT)):
        story.read(found, 3.0 + number, node="node2")
    assert len(story.violations("monotony")) == count


def test_another_client_on_another_node_may_be_behind(story):
    first, second = story.update(1, 1.0), story.update(2, 2.0)
    story.read(second, 3.0)
    story.read(first, 4.0, client="r2", node="node3")
    assert story.violations("monotony") == []


def test_reads_on_the_writing_node_must_see_acknowledged_writes(story):
    first, _second = story.update(1, 1.0), story.update(2, 2.0)
    story.read(first, 2.05, node="node1")
    assert story.violations("monotony") == [], "the write was not acknowledged yet"
    story.read(first, 2.2, node="node1")
    assert len(story.violations("monotony")) == 1


@pytest.mark.parametrize("found", [f"{TORN} c1.1.3", "c1.9.3"], ids=["torn", "nobody's"])
def test_torn_or_unwritten_content_is_a_violation(story, found):
    story.update(1, 1.0)
    story.read(found, 2.0)
    assert len(story.violations("monotony")) == 1


@pytest.mark.parametrize(("read_s", "is_bad"), [(11.05, False), (11.2, True)])
def test_torn_read_is_excused_only_during_a_write_of_an_isolated_node(story, read_s, *, is_bad):
    story.update(1, 1.0)
    story.update(2, 11.0)
    story.read(f"{TORN} ", read_s)
    assert len(story.violations("monotony")) == 1, "nobody was cut off"
    story.fault(10.0, 20.0, "isolate", node="node1")
    assert len(story.violations("monotony")) == is_bad


def test_content_cannot_be_read_before_it_is_written(story):
    story.read(story.update(1, 5.0), 2.0)
    assert "before it was written" in story.complaint("monotony")


def test_write_without_durability_guarantee_may_be_read_and_then_lost(story):
    first, second = story.update(1, 1.0), story.update(2, 10.5)
    story.fault(10.0, 20.0, "isolate", node="node1")
    story.read(second, 11.0, node="node1")
    story.read(first, 25.0, node="node1")
    assert story.violations("monotony") == []


def test_node_may_show_older_content_after_power_loss(story):
    first, second = story.update(1, 1.0), story.update(2, 2.0)
    story.read(second, 3.0)
    story.fault(10.0, 20.0, "power_off", nodes=["node2"])
    story.read(first, 25.0)
    assert story.violations("monotony") == []
