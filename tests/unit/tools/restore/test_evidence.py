"""What a restore reads in a real history. Who made a change never matters."""

from contextlib import closing

import pytest

from pmxcfs.core.history.db_reader import History
from pmxcfs.core.tree.operations import Delete, Rename
from pmxcfs.tools.restore.proposals.evidence import pasts_in
from pmxcfs.tools.timeline.recorded import Timeline
from tests.support.scenes.history import Node

GUEST, MIGRATED, RENUMBERED = (
    b"nodes/a/lxc/100.conf",
    b"nodes/b/lxc/100.conf",
    b"nodes/a/lxc/9.conf",
)


@pytest.fixture
def node(tmp_path):
    with closing(Node(tmp_path / "history.db")) as node:
        node.make_directories(b"nodes/b/lxc")
        node.save(GUEST, b"cores: 1\n")
        node.save(b"old", b"gone before the backup")
        node.pause()
        node.do(Delete(b"old"))
        node.backup_version = node.memdb.tree.root.version
        node.pause()
        yield node


def pasts_after(node, *steps):
    for step in steps:
        node.save(GUEST, step) if isinstance(step, bytes) else node.do(step)
        node.pause()
    node.flush()
    with closing(History(node.path)) as history:
        return pasts_in(Timeline(history.revisions(), history.content), node.backup_version, 0)


def test_a_guest_that_was_emptied_and_removed_has_its_last_node_and_content(node):
    guests, files = pasts_after(node, b"cores: 2\n", b"", Rename(GUEST, MIGRATED), Delete(MIGRATED))
    assert (guests[100].path, guests[100].previous, files) == (MIGRATED, b"cores: 2\n", {})


def test_a_renumbered_guest_is_not_lost(node):
    assert pasts_after(node, Rename(GUEST, RENUMBERED))[0][100].previous == b""


@pytest.mark.parametrize(
    ("steps", "is_created"),
    [
        ([Delete(GUEST), b"cores: 2\n"], False),
        ([Delete(GUEST), b"lock: create\n", b"cores: 2\n"], True),
        ([b"lock: destroyed\n", Delete(GUEST), b"cores: 2\n"], True),
    ],
)
def test_only_the_locks_of_proxmox_show_that_a_vmid_was_used_again(node, steps, is_created):
    assert bool(pasts_after(node, *steps)[0][100].created) == is_created


def test_the_undo_that_a_restore_offers_gives_the_previous_content(node):
    past = pasts_after(node, b"cores: 2\n", b"cores: 3\n")[0][100]
    status, said = node.run(f"undo --yes --before {past.while_previous[0]} /etc/pve/nodes/a")
    assert (status, node.files()[GUEST]) == (0, past.previous), said
    assert past.previous == b"cores: 2\n"


def test_the_previous_version_of_a_file_is_that_before_all_saves_of_the_last_command(node):
    node.save(b"user.cfg", b"enabled")
    node.pause()
    node.save(b"user.cfg", b"disabled")
    node.flush()
    node.save(b"user.cfg", b"deleted")
    assert pasts_after(node)[1][b"user.cfg"].previous == b"enabled"
