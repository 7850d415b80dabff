"""``pmxcfs-ctl merge``, with a directory in the place of the mount."""

import os

import pytest
from typer.testing import CliRunner

from pmxcfs.cli.ctl.command_line import app
from pmxcfs.cli.ctl.merge import command_line as command
from pmxcfs.cli.db.directories import extract
from pmxcfs.ids import NodeId
from pmxcfs.node.storage_care import read_database
from pmxcfs.replication.events import KeepTree, Loss, StoreCommonTree
from pmxcfs.storage.database import write_database
from pmxcfs.storage.kept.common_trees import CommonTreeFiles, note_of
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.divergence import Fork
from tests.unit.merge.scene import base, copied, move, remove, write

OTHER = frozenset({NodeId(2)})
ERA = b"12345678"
GUEST = "nodes/one/qemu-server/105.conf"


class Scene:
    """A node whose tree has lost, and the cluster's tree in a directory."""

    def __init__(self, directory):
        self.state, self.mount = directory / "state", directory / "mount"
        self.state.mkdir()

    @property
    def kept(self):
        (kept,) = KeptTrees(self.state / "config.db", write_database).kept()
        return kept

    def split(self, there, here, *, has_base=True):
        common = base()
        lost, cluster = copied(common), copied(common)
        for side, edits in ((lost, there), (cluster, here)):
            for edit in edits:
                edit(side)
        trees = CommonTreeFiles(self.state / "config.db", write_database, read_database)
        if has_base:
            trees.store(StoreCommonTree(OTHER, tuple(common.tree.entries()), (), ERA))
        entries, version = tuple(lost.tree.entries()), common.tree.root.version
        loss = Loss(OTHER, cluster.tree.root.version, Fork(version, version), (), frozenset([ERA]))
        kept = KeepTree(entries, 1_700_000_000, loss)
        KeptTrees(self.state / "config.db", write_database).keep(kept)
        trees.complete(self.kept, entries, loss)
        self.show(cluster)

    def show(self, cluster):
        write_database(self.state / "config.db", cluster.tree.entries())
        list(extract(cluster.tree, b"", self.mount))

    def merge(self, *options, answer=""):
        places = ("--state-dir", str(self.state), "--mountpoint", str(self.mount))
        result = CliRunner().invoke(app, ["merge", *places, *options], input=answer)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result.exit_code, result.output

    def text(self, path):
        return (self.mount / path).read_text()


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "mount_on", lambda place: place)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return Scene(tmp_path)


def test_a_corosync_conf_that_only_this_node_had_is_named(scene):
    scene.split([write("corosync.conf", "totem { }\n")], [write(GUEST, "name: x\n")])
    status, output = scene.merge("--yes")
    assert status == 1
    assert "another corosync.conf" in output
    assert "has all changes" not in output


def test_after_one_question_the_cluster_has_what_only_this_node_had(scene):
    old, new = "nodes/one/qemu-server/101.conf", "nodes/two/qemu-server/101.conf"
    scene.split([write(GUEST, "name: x\n"), move(old, new)], [write(old, "name: c\n")])
    status, output = scene.merge(answer="y\n")
    assert status == 0
    assert f"{GUEST}: new" in output
    assert f"{old}: moved to {new}" in output
    assert output.count("?") == 1
    assert (scene.text(GUEST), scene.text(new)) == ("name: x\n", "name: c\n")
    assert not (scene.mount / old).exists()
    assert scene.merge() == (0, "There is nothing to merge on this node.\n")


@pytest.mark.parametrize(("options", "answer"), [(("--dry-run",), ""), ((), "n\n"), ((), "")])
def test_without_a_yes_nothing_happens_and_it_is_offered_again(scene, options, answer):
    scene.split([write("new", "1")], [])
    for _ in range(2):
        status, output = scene.merge(*options, answer=answer)
        assert status == 1
        assert "new: new" in output
    assert not (scene.mount / "new").exists()


def test_conflicts_are_laid_out_and_the_clusters_files_stay(scene):
    scene.split([write("storage.cfg", "this\n")], [write("storage.cfg", "that\n")])
    status, output = scene.merge("--yes")
    assert status == 1
    assert "storage.cfg: both sides have changed the same part" in output
    assert scene.text("storage.cfg") == "that\n"
    (laid_out,) = scene.state.glob("config.db.merge-*")
    texts = [
        (laid_out / side / "storage.cfg").read_text() for side in ("before", "this-node", "cluster")
    ]
    assert texts[1:] == ["this\n", "that\n"]
    assert "dir: local" in texts[0]
    assert laid_out.stat().st_mode & 0o777 == 0o700


def test_a_number_given_away_twice_is_named_with_a_command_that_works(scene):
    scene.split([write(GUEST, "name: x\n")], [write("nodes/two/lxc/105.conf", "arch: y\n")])
    _, output = scene.merge("--yes")
    assert "guest 105: both sides have given this number to a new guest" in output
    (copy,) = (line for line in output.splitlines() if line.startswith("    cp "))
    assert os.system(copy) == 0
    assert scene.text("nodes/one/qemu-server/102.conf") == "name: x\n"


@pytest.mark.parametrize(("options", "stays"), [((), True), (("--removals",), False)])
def test_what_this_node_had_removed_is_only_removed_if_asked(scene, options, stays):
    scene.split([remove("storage.cfg")], [])
    assert scene.merge("--yes", *options)[0] == 0
    assert (scene.mount / "storage.cfg").exists() is stays


def test_who_sees_only_removals_can_still_ask_for_them(scene):
    scene.split([remove("storage.cfg")], [])
    status, output = scene.merge(answer="n\n")
    assert status == 1
    assert "storage.cfg: removed on this node" in output
    assert scene.merge("--removals", answer="y\n")[0] == 0
    assert not (scene.mount / "storage.cfg").exists()


def test_a_file_that_changes_after_the_comparison_is_left_and_named(scene, monkeypatch):
    scene.split([write("storage.cfg", "this\n"), write("new", "1")], [])
    (scene.mount / "storage.cfg").write_text("just now")
    status, output = scene.merge("--yes")
    assert status == 1
    assert "not merged: storage.cfg: somebody has changed it in the meantime" in output
    assert (scene.text("storage.cfg"), scene.text("new")) == ("just now", "1")
    assert not (note_of(scene.kept) or pytest.fail("no note")).is_merged


def test_a_tree_that_another_node_has_merged_is_not_offered(scene):
    scene.split([write("new", "1")], [])
    note = note_of(scene.kept)
    assert note is not None
    (scene.mount / "priv/merged-trees").write_text(f"{note.checksum}\n")
    assert scene.merge() == (0, "There is nothing to merge on this node.\n")


def test_without_a_common_tree_both_sides_are_listed_and_nothing_is_merged(scene):
    there = [write("new", "1"), write("storage.cfg", "this\n")]
    scene.split(there, [write("theirs", "2")], has_base=False)
    status, output = scene.merge("--yes")
    assert status == 1
    for text in ("Only in the kept tree:\n  new\n", "Only in the cluster:\n  theirs\n"):
        assert text in output
    assert "Different:\n  storage.cfg\n" in output
    assert not (scene.mount / "new").exists()
    assert scene.merge(answer="y\n")[0] == 0
    assert scene.merge() == (0, "There is nothing to merge on this node.\n")


@pytest.mark.parametrize(
    ("fault", "sentence"),
    [
        (lambda patch: patch.setattr(os, "geteuid", lambda: 33), "only root"),
        (
            lambda patch: patch.setattr(command, "mount_on", lambda place: None),
            "nothing is mounted",
        ),
    ],
)
def test_what_prevents_a_merge_is_said_at_once(
    scene,
    monkeypatch,
    fault,
    sentence,
):
    fault(monkeypatch)
    with pytest.raises(command.MergeError, match=sentence):
        scene.merge()
