"""The model of tests/support/accident_model.py judges the plans of restore and move-node."""

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.paths import find_named
from pmxcfs.tools.restore.proposals.evidence import LastChange, Observed
from pmxcfs.tools.restore.proposals.from_backup import plan_rollback
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost, check_same_cluster
from pmxcfs.tools.restore.proposals.moving import plan_move
from pmxcfs.tools.restore.proposals.revert import plan_revert
from pmxcfs.tools.restore.proposals.selection import EVERYTHING, Selection
from pmxcfs.tools.restore.proposals.whole_host import plan_restore
from tests.support.accident_model import World
from tests.support.scenes.plans import applied, said_by, snapshot

CLUSTER = ("pve", "pve2", "pve3")
SINGLE = ("pve",)
EITHER = pytest.mark.parametrize("nodes", [CLUSTER, SINGLE], ids=["cluster", "single"])


def worlds(count, nodes=CLUSTER):
    for seed in range(count):
        world = World(seed, nodes)
        world.live_a_week()
        yield seed, world


def sides(world):
    here = ThisHost("pve", snapshot(world.files), True, world.conf.encode(), b"", {})
    backup = snapshot(world.backup, world.backup_directories)
    return here, Source(Tree.new(), backup, b"", {}, [])


def observed(world, node, *, has_history):
    guests = world.guests.values()
    pasts = {x.vmid: LastChange(x.path.encode(), x.text.encode()) for x in guests}
    files = snapshot(world.healthy_files()).files
    logins = {path: LastChange(path, files[path]) for path in (b"user.cfg", b"priv/token.cfg")}
    return Observed(
        node,
        world.conf.encode(),
        {each.vmid for each in guests if each.is_running and each.node == node},
        {each.vmid for each in guests if each.is_running},
        pasts if has_history else {},
        logins if has_history else {},
        has_whole_history=has_history,
        is_standalone=not world.is_cluster,
    )


def selected(world, names):
    backup = snapshot(world.backup, world.backup_directories)
    paths = {*backup.files, *backup.directories}
    found = frozenset(path for name in names for path in find_named(name.encode(), paths, b"pve"))
    return Selection(found, found - backup.directories)


def causes(decisions):
    return {(each.subject, each.reason) for each in decisions}


def restore(world, tree, selection, *, has_history):
    """Run the command, and again on the next node if it says so."""
    here, source = sides(world)
    check_same_cluster(here, source)
    said = ""
    for node in world.nodes:
        facts = observed(world, node, has_history=has_history)
        plan = plan_rollback(snapshot(*tree), source.snapshot, facts, selection)
        tree = applied(snapshot(*tree), plan.changes)
        said += f"\n{said_by(plan)}"
        rest = plan_rollback(snapshot(*tree), source.snapshot, facts, selection)
        assert (rest.changes, causes(rest.failures) - causes(plan.decisions)) == ([], set()), said
        if "Run this command on the node where it runs" not in said_by(plan):
            break
    return tree, said, plan


@pytest.mark.tier("ci")
@EITHER
def test_a_rollback_does_no_harm_and_only_succeeds_if_the_cluster_works(nodes):
    for seed, world in worlds(150, nodes):
        world.have_an_accident()
        tree = world.files, world.directories
        tree, said, plan = restore(world, tree, EVERYTHING, has_history=seed % 2)
        assert [*world.faults_of_rollback(*tree, said, is_success=not plan.failures)] == [], said


@EITHER
def test_a_rollback_succeeds_after_an_accident_if_nothing_else_has_changed(nodes):
    for seed in range(100):
        world = World(seed, nodes)
        world.have_an_accident()
        tree = world.files, world.directories
        (files, _), said, plan = restore(world, tree, EVERYTHING, has_history=True)
        stays = {each.subject for each in plan.failures}
        assert stays <= {b"ceph.conf"}, said
        assert {x.encode() for x, _ in world.healthy_files().items() - files.items()} == stays


@EITHER
def test_what_is_named_comes_back_and_nothing_else_changes(nodes):
    successes = 0
    for seed, world in worlds(150, nodes):
        what = world.have_an_accident()
        selection = selected(world, [what])
        if what and selection.scopes:
            tree = world.files, world.directories
            (files, _), said, plan = restore(world, tree, selection, has_history=seed % 2)
            faults = world.faults_of_named_restore(files, said, what, is_success=not plan.failures)
            assert [*faults] == [], (seed, what, said)
            successes += not plan.failures
    assert successes > 60


@pytest.mark.tier("ci")
def test_no_replication_runs_the_wrong_way_after_the_loss_of_all_files():
    for seed, world in worlds(100):
        if any(x.storage == "tank" and x.path not in world.backup for x in world.guests.values()):
            world.files = {}
            tree, said, plan = restore(world, ({}, set()), EVERYTHING, has_history=False)
            assert [*world.faults_of_rollback(*tree, said, is_success=not plan.failures)] == [], (
                seed
            )


def test_a_revert_returns_no_guest_to_an_outdated_disk():
    refusals = []
    for seed, world in worlds(100):
        present = snapshot(world.files, world.directories)
        changes = plan_move(present, *world.random.sample(world.nodes, 2), is_rename=False).changes
        world.live_after_a_takeover(applied(present, changes)[0])
        later = snapshot(world.files, world.directories)
        try:
            files, _ = applied(later, plan_revert(later, changes).changes)
        except CommandError as error:
            refusals.append(str(error))
        else:
            assert [*world.faults_of_way_back(files)] == [], seed
            assert snapshot(files).files == present.files
    assert 0 < len(refusals) < 30
    assert all("migrate it" in each for each in refusals)


def test_a_hosts_restore_keeps_its_keys_and_names_each_guest_that_would_lose_its_data():
    for seed, world in worlds(100, SINGLE):
        here, source = sides(world)
        plan = plan_restore(here, source, "pve", {}, b"")
        files, _ = applied(source.snapshot, plan.changes)
        assert [*world.faults_of_keys(files)] == [], seed
        assert "lock: backup" not in "".join(files.values())
        at_risk = plan.replacement.at_risk
        old = "".join(world.backup.values())
        guests = (each for each in world.guests.values() if f"vm-{each.vmid}-" in old)
        assert {*at_risk} == {x.vmid for x in guests if x.uid not in old or x.volume not in old}


def test_a_takeover_changes_only_what_the_moved_guests_need():
    for seed, world in worlds(200):
        dead, heir = world.random.sample(world.nodes, 2)
        present = snapshot(world.files, world.directories)
        plan = plan_move(present, dead, heir, is_rename=False)
        files, _ = applied(present, plan.changes)
        assert [*world.faults_of_takeover(files, said_by(plan), dead, heir)] == [], seed


def test_a_rename_goes_by_meaning():
    for seed, world in worlds(100):
        old, present = world.random.choice(world.nodes), snapshot(world.files, world.directories)
        plan = plan_move(present, old, "new", is_rename=True)
        files, directories = applied(present, plan.changes)
        assert [*world.faults_of_rename(files, said_by(plan), old, "new")] == [], seed
        assert {"nodes/new/lxc", f"nodes/{old}"} & directories == {"nodes/new/lxc"}
