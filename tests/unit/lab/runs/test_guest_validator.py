"""The validator of guests: violations, and valid histories."""

from math import inf

ONE, TWO, THREE = (f"nodes/node{number}/qemu-server/100.conf" for number in (1, 2, 3))


def test_sequential_create_migrate_and_destroy_is_valid(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("migrate", ONE, 2.0, 2.1, value=TWO, client="c2")
    story.call("destroy", TWO, 3.0, 3.1, client="c3")
    story.call("create", THREE, 4.0, 4.1)
    assert story.finding("guests").examined == 4
    assert story.violations("guests") == []


def test_vmid_created_twice_is_a_violation(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("create", TWO, 2.0, 2.1, client="c2")
    assert "could create the guest 100 at /etc/pve/nodes/node2" in story.complaint("guests")


def test_two_successful_concurrent_creates_are_a_violation(story):
    story.call("create", ONE, 1.0, 1.5)
    story.call("create", TWO, 1.1, 1.4, client="c2")
    assert len(story.violations("guests")) == 1


def test_migration_from_the_wrong_node_is_a_violation(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("migrate", ONE, 2.0, 2.1, value=TWO)
    story.call("migrate", ONE, 3.0, 3.1, value=THREE, client="c2")
    assert len(story.violations("guests")) == 1


def test_concurrent_migrations_to_the_same_node_may_both_succeed(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("migrate", ONE, 2.0, 2.5, value=TWO, client="c2")
    story.call("migrate", ONE, 2.1, 2.4, value=TWO, client="c3")
    assert story.violations("guests") == []


def test_concurrent_calls_may_be_linearised_in_any_order(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("migrate", TWO, 2.0, 2.5, value=THREE, client="c2")
    story.call("migrate", ONE, 2.1, 2.4, value=TWO, client="c3")
    assert story.violations("guests") == []


def test_unanswered_call_may_take_effect_later_or_never(story):
    story.call("create", ONE, 1.0, inf, outcome="unanswered")
    story.call("create", TWO, 2.0, 2.1, client="c2")
    assert story.violations("guests") == [], "it never happened"
    story.call("destroy", TWO, 3.0, 3.1, client="c2")
    story.call("migrate", ONE, 4.0, 4.1, value=THREE, client="c3")
    assert story.violations("guests") == [], "it happened after all"
    story.call("migrate", ONE, 5.0, 5.1, value=TWO, client="c3")
    assert len(story.violations("guests")) == 1, "but not twice"


def test_refused_call_has_no_effect(story):
    story.call("create", ONE, 1.0, 1.1)
    story.call("create", TWO, 2.0, 2.1, outcome="fail", errno="EEXIST")
    story.call("migrate", ONE, 3.0, 3.1, value=TWO)
    assert story.violations("guests") == []


def test_duplicate_vmid_in_the_final_tree_is_a_violation(story):
    story.trees["node2"] = {ONE: {}, TWO: {}}
    assert "100 has 2 configurations" in story.complaint("guests")
