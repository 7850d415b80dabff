"""What a merge takes over, and what it leaves to people."""

import pytest

from pmxcfs.merge.comparison import File, MergeChange, Reason, compare, is_ancestor
from tests.unit.merge.scene import GUESTS, base, copied, move, remove, write


def merged(there, here):
    """Return the plan after both sides of a split have done something."""
    common = base()
    sides = []
    for edits in (there, here):
        side = copied(common)
        for edit in edits:
            edit(side)
        sides.append(side.tree)
    return compare(common.tree, *sides)


def changes(plan):
    """Return what is where after the changes, for a plan without conflicts."""
    assert plan.conflicts == ()
    return {
        change.path.decode(): change.after.content.decode()
        for change in plan.changes
        if change.after is not None
    }


def reasons(plan):
    return {conflict.path.decode(): conflict.reason for conflict in plan.conflicts}


def test_what_only_the_other_side_has_made_or_changed_is_taken_over():
    plan = merged([write("new", "1"), write("datacenter.cfg", "2")], [write("storage.cfg", "3")])
    assert changes(plan) == {"new": "1", "datacenter.cfg": "2"}


def test_what_the_other_side_has_not_touched_stays_as_the_cluster_has_it():
    plan = merged([], [write("new", "1"), write("storage.cfg", "2"), remove("datacenter.cfg")])
    assert plan.is_empty


def test_what_both_sides_have_done_alike_is_done():
    alike = [write("new", "1"), write("storage.cfg", "2"), remove("datacenter.cfg")]
    assert merged(alike, alike).is_empty


def test_what_the_other_side_has_removed_is_only_proposed():
    plan = merged([remove("storage.cfg")], [])
    assert plan.changes == ()
    assert [change.path for change in plan.removals] == [b"storage.cfg"]


@pytest.mark.parametrize(
    ("there", "here", "reason"),
    [
        (remove("storage.cfg"), write("storage.cfg", "2"), Reason.REMOVED_THERE),
        (write("storage.cfg", "2"), remove("storage.cfg"), Reason.REMOVED_HERE),
        (write("storage.cfg", "1"), write("storage.cfg", "2"), Reason.OVERLAP),
        (write("new", "1"), write("new", "2"), Reason.OVERLAP),
        (write("new", "1"), write("new/file", "2"), Reason.OCCUPIED),
        (write("new/file", "1"), write("new", "2"), Reason.OCCUPIED),
    ],
)
def test_a_conflict_is_left_as_the_cluster_has_it(there, here, reason):
    plan = merged([there], [here])
    assert plan.changes == ()
    assert list(reasons(plan).values()) == [reason]


def test_changes_of_different_lines_are_both_kept():
    path = f"{GUESTS}/100.conf"
    there = write(path, "cores: 4\nmemory: 512\nname: a\nnet0: x\n")
    here = write(path, "cores: 1\nmemory: 512\nname: a\nnet0: y\n")
    plan = merged([there], [here])
    assert changes(plan) == {path: "cores: 4\nmemory: 512\nname: a\nnet0: y\n"}
    assert plan.changes[0].is_by_text


def test_a_moved_guest_is_one_rename_with_the_clusters_text():
    old, new = f"{GUESTS}/101.conf", "nodes/two/qemu-server/101.conf"
    plan = merged([move(old, new)], [write(old, "name: c\n")])
    before, after = File(old.encode(), b"name: c\n"), File(new.encode(), b"name: c\n")
    assert plan.changes == (MergeChange(before, after),)


def test_a_guest_that_the_cluster_has_moved_gets_the_other_sides_text_there():
    old, new = f"{GUESTS}/101.conf", "nodes/two/qemu-server/101.conf"
    assert changes(merged([write(old, "name: c\n")], [move(old, new)])) == {new: "name: c\n"}


def test_a_guest_moved_to_two_nodes_stays_where_the_cluster_has_it():
    old = f"{GUESTS}/101.conf"
    there, here = (f"nodes/{node}/qemu-server/101.conf" for node in ("two", "three"))
    plan = merged([move(old, there)], [move(old, here)])
    assert (plan.changes, reasons(plan)) == ((), {here: Reason.MOVED})


@pytest.mark.parametrize("place", [GUESTS, "nodes/two/qemu-server", "nodes/two/lxc"])
def test_a_number_that_both_sides_gave_away_is_named(place):
    plan = merged([write(f"{GUESTS}/105.conf", "name: x\n")], [write(f"{place}/105.conf", "a: 1")])
    assert (plan.changes, reasons(plan)) == ((), {f"{place}/105.conf": Reason.GUEST})


def test_files_follow_a_directory_that_either_side_has_renamed():
    renamed = [
        move(f"{GUESTS}/100.conf", "nodes/new/qemu-server/100.conf"),
        move(f"{GUESTS}/101.conf", "nodes/new/qemu-server/101.conf"),
        remove(GUESTS),
    ]
    edits = [write(f"{GUESTS}/101.conf", "name: c\n"), write(f"{GUESTS}/102.conf", "name: d\n")]
    assert changes(merged(edits, renamed)) == {
        "nodes/new/qemu-server/101.conf": "name: c\n",
        "nodes/new/qemu-server/102.conf": "name: d\n",
    }
    plan = merged(renamed, edits[:1])
    assert list(changes(plan)) == [
        "nodes/new/qemu-server/100.conf",
        "nodes/new/qemu-server/101.conf",
    ]
    assert plan.vacated == (GUESTS.encode(),)


def test_states_of_programs_locks_and_drafts_are_never_merged():
    paths = (
        *("corosync.conf", "corosync.conf.new", "ha/manager_status", "ha/crm_commands"),
        *("nodes/one/lrm_status", "priv/lock/file", "storage.cfg.tmp.77"),
    )
    assert merged([write(path, "new") for path in paths], []).is_empty


def test_a_key_and_its_certificate_are_taken_together_or_not_at_all():
    key, certificate = "nodes/one/pve-ssl.key", "nodes/one/pve-ssl.pem"
    both = [write(key, "key 2"), write(certificate, "pem 2")]
    assert changes(merged(both, [])) == {key: "key 2", certificate: "pem 2"}
    plan = merged(both, [write(certificate, "pem 3")])
    assert (plan.changes, reasons(plan)) == ((), {key: Reason.PAIR, certificate: Reason.PAIR})


def test_empty_directories_are_taken_over():
    plan = merged([write("a/b/file", "1"), remove("a/b/file")], [])
    assert plan.directories == (b"a", b"a/b")


def test_a_tree_that_went_another_way_is_no_ancestor():
    common, later, other = base(), base(), base()
    write("new", "1")(later)
    assert is_ancestor(common.tree, later.tree)
    write("other", "1")(other)
    assert not is_ancestor(other.tree, later.tree)
    assert not is_ancestor(later.tree, common.tree)


def test_a_last_change_that_the_cluster_never_got_is_taken_over():
    certain = base()
    common = copied(certain)
    write("datacenter.cfg", "last")(common)
    write("last", "1")(common)
    kept, current = copied(common), copied(certain)
    write("other", "2")(current)
    plan = compare(common.tree, kept.tree, current.tree, certain.tree)
    assert changes(plan) == {"datacenter.cfg": "last", "last": "1"}


def test_what_the_cluster_got_and_removed_is_not_taken_for_missing():
    certain = base()
    common = copied(certain)
    write("last", "1")(common)
    write("later", "2")(common)
    kept, current = copied(common), copied(common)
    remove("last")(current)
    assert compare(common.tree, kept.tree, current.tree, certain.tree).is_empty
