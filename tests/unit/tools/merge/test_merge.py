"""``pmxcfs-ctl merge``, with a directory in the place of the mount."""

import os
import re
import shlex
import subprocess
import time
from unittest import mock

import pytest
from typer.testing import CliRunner

from pmxcfs.core.errors import CommandError
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.database import write_database
from pmxcfs.core.storage.effects import KeepTree, Loss, StoreCommonTree
from pmxcfs.core.storage.kept.merge_bases import CommonTreeFiles, read_metadata
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.ctl import app
from pmxcfs.tools.merge import command_line as command
from pmxcfs.tools.merge import merger, suggestions
from pmxcfs.tools.offline.import_extract import extract
from tests.support.modes import open_to_others, umask
from tests.support.planted_secrets import IN_TREE, MARKER, planted
from tests.support.scenes.merge import base, copied, edited, move, remove, write

OTHER = frozenset({NodeId(2)})
ERA = b"12345678"
GUEST = "nodes/one/qemu-server/105.conf"
NOTHING = "There is nothing to merge on this node. To check the others: pmxcfs-ctl explain\n"


class Scene:
    """A node whose tree lost a synchronisation, and the cluster's tree in a directory."""

    def __init__(self, directory):
        self.state, self.mount = directory / "state", directory / "the mount"
        self.state.mkdir()

    @property
    def kept(self):
        (kept,) = KeptTrees(self.state / "config.db").kept()
        return kept

    def split(self, there, here, *, has_base=True, paths=(), before=()):
        common = edited(base(), *before)
        lost, cluster = copied(common), copied(common)
        for side, edits in ((lost, there), (cluster, here)):
            for edit in edits:
                edit(side)
        trees = CommonTreeFiles(self.state / "config.db")
        if has_base:
            trees.store(StoreCommonTree(OTHER, tuple(common.tree.entries()), (), ERA))
        entries, version = tuple(lost.tree.entries()), common.tree.root.version
        fork = Fork(version, version)
        loss = Loss(OTHER, cluster.tree.root.version, fork, (), frozenset([ERA]), paths, ERA)
        kept = KeepTree(entries, 1_700_000_000, loss)
        KeptTrees(self.state / "config.db").keep(kept)
        trees.complete(self.kept, entries, loss)
        self.show(cluster)

    def show(self, cluster):
        write_database(self.state / "config.db", cluster.tree.entries())
        with mock.patch("os.geteuid", os.getuid):  # the real user owns the directory
            list(extract(cluster.tree, b"", self.mount))

    def merge(self, *options, answer=""):
        places = ("--state-dir", str(self.state), "--mountpoint", str(self.mount))
        result = CliRunner().invoke(app, ["merge", *places, *options], input=answer)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result.exit_code, result.output

    def follow(self, output, heading, answer="y\n"):
        """Run the command that was printed under a heading, exactly as printed."""
        line = output.partition(heading)[2].splitlines()[1].strip()
        if line.startswith("pmxcfs-ctl "):
            return CliRunner().invoke(app, shlex.split(line)[1:], input=answer).exit_code
        editor = {**os.environ, "EDITOR": "ls"}
        return subprocess.run(line, shell=True, input=answer, text=True, env=editor).returncode

    def text(self, path):
        return (self.mount / path).read_text()


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "mount_on", lambda place: place)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return Scene(tmp_path)


def test_local_corosync_conf_change_is_reported_and_not_merged(scene):
    scene.split([write("corosync.conf", "totem { }\n")], [write(GUEST, "name: x\n")])
    status, output = scene.merge("--yes")
    assert status == 1
    assert "never merged: corosync.conf" in output
    assert "has all changes" not in output


def test_local_changes_are_merged_after_one_confirmation(scene):
    old, new = "nodes/one/qemu-server/101.conf", "nodes/two/qemu-server/101.conf"
    scene.split(
        [write(GUEST, "name: x\n"), move(old, new)], [write(old, "meta: ctime=1\nname: b\na: 1")]
    )
    status, output = scene.merge(answer="y\n")
    assert status == 0
    assert re.search("guest 105 +on one, name x +this node +create", output)
    assert re.search("guest 101 +node one -> two +this node +move", output)
    assert output.count("?") == 1
    assert output.endswith("\n2 changes merged, nothing left for you.\n")
    assert (scene.text(GUEST), scene.text(new)) == ("name: x\n", "meta: ctime=1\nname: b\na: 1")
    assert not (scene.mount / old).exists()
    assert scene.merge() == (0, NOTHING)


@pytest.mark.parametrize(("options", "answer"), [(("--dry-run",), ""), ((), "n\n"), ((), "")])
def test_unconfirmed_merge_changes_nothing_and_is_offered_again(scene, options, answer):
    scene.split([write("new", "1")], [])
    for _ in range(2):
        status, output = scene.merge(*options, answer=answer)
        assert status == 1
        assert re.search("(?m)^new .* create$", output)
    assert not (scene.mount / "new").exists()


@pytest.mark.parametrize("has_base", [True, False])
def test_saved_conflicts_are_private_whatever_the_umask(scene, has_base):
    path = "priv/storage/pbs.pw"
    scene.split([write(path, "a"), remove("storage.cfg")], [write(path, "b")], has_base=has_base)
    with umask(0):
        scene.merge("--yes")
    (directory,) = scene.state.glob("config.db.merge-*")
    assert (directory / "this-node" / path).read_text() == "a"
    assert open_to_others(directory) == []


def test_a_conflict_is_saved_and_shown_with_this_nodes_changes(scene):
    path = "nodes/one/qemu-server/101.conf"
    there, here = "meta: ctime=1\nname: b\nmemory: 8\n", "meta: ctime=1\nname: b\ncores: 2\n"
    secrets = [write("priv/key", text) for text in ("hunter2", "other")]
    scene.split([write(path, there), write("new", ""), secrets[0]], [write(path, here), secrets[1]])
    status, output = scene.merge("--yes")
    (saved,) = scene.state.glob("config.db.merge-*")
    assert status == 1
    summary = (saved / "left.txt").read_text()
    assert re.search(r"guest 101 +cores 2 -> \(none\), memory \(none\) -> 8 .* stay \[1\]", output)
    assert "guest 101\n    +memory: 8\npriv/key" in summary
    for text in (output, summary):
        assert "both sides have changed guest 101 and priv/key" in text
        assert "hunter2" not in text
    assert output.endswith(f"\n1 change merged, 2 left for you: see {saved}\n")
    texts = [(saved / side / path).read_text() for side in ("before", "this-node", "cluster")]
    assert (scene.text(path), texts) == (here, ["meta: ctime=1\nname: b\n", there, here])
    assert saved.stat().st_mode & 0o777 == 0o700


def test_a_vmid_used_by_both_sides_comes_with_a_command_that_works(scene):
    scene.split([write(GUEST, "name: x\n")], [write("nodes/two/lxc/105.conf", "arch: y\n")])
    (scene.mount / "priv/merged-trees").write_text("of-a-third-side 102\n")
    _, output = scene.merge("--yes")
    assert "each side has given this VMID to a new guest of its own: 105" in output
    (copy,) = (line for line in output.splitlines() if line.startswith("    cp "))
    assert os.system(copy) == 0
    assert scene.text("nodes/one/qemu-server/103.conf") == "name: x\n"
    assert scene.text("priv/merged-trees").endswith(f" branch={ERA.hex()} 103\n")


@pytest.mark.parametrize(("options", "stays"), [((), True), (("--removals",), False)])
def test_local_removals_are_applied_only_on_request(scene, options, stays):
    scene.split([remove("storage.cfg")], [])
    assert scene.merge("--yes", *options)[0] == int(stays)
    assert (scene.mount / "storage.cfg").exists() is stays


def test_declined_removals_can_still_be_requested(scene):
    scene.split([remove("storage.cfg")], [])
    status, output = scene.merge(answer="n\n")
    assert status == 1
    assert "unless you add --removals: storage.cfg" in output
    assert scene.merge("--removals", answer="y\n")[0] == 0
    assert not (scene.mount / "storage.cfg").exists()


def test_removals_can_be_done_after_the_merge_once_and_nothing_else_is_repeated(scene):
    scene.split([remove("storage.cfg"), write("new", "1")], [])
    assert "1 change merged, 1 left for you" in scene.merge("--yes")[1]
    (scene.mount / "new").unlink()
    assert scene.merge("--removals", "--yes")[0] == 0
    assert not any((scene.mount / name).exists() for name in ("storage.cfg", "new"))
    assert scene.merge("--removals") == (0, NOTHING)


def test_a_file_is_not_written_while_proxmox_holds_its_lock(scene, monkeypatch):
    monkeypatch.setattr("pmxcfs.tools.executor.run.LOCK_WAIT_S", 0)
    scene.split([write("storage.cfg", "dir: new\n\tpath /\n")], [])
    (lock := scene.mount / "priv/lock/file-storage_cfg").mkdir(parents=True)
    assert "another program holds" in scene.merge("--yes")[1]
    lock.rmdir()
    assert scene.merge("--yes")[0] == 0
    assert ("dir: new" in scene.text("storage.cfg"), lock.exists()) == (True, False)


@pytest.mark.parametrize("suffix", ["", "-base"])
def test_a_damaged_tree_is_not_merged_and_can_be_dismissed(scene, suffix):
    scene.split([write("new", "1")], [])
    scene.kept.with_name(scene.kept.name + suffix).write_text("garbage" * 1000)
    status, output = scene.merge("--yes")
    assert (status, "merge --dismiss" in output) == (1, True)
    assert f"pmxcfs-db check {scene.kept}{suffix}" in output
    assert (
        scene.merge("--dismiss", "--dry-run")[0] == scene.merge("--dismiss", answer="n\n")[0] == 1
    )
    assert scene.merge("--dismiss", "--yes")[0] == 0
    assert scene.merge() == (0, NOTHING)
    assert not (scene.mount / "new").exists()


def test_tree_with_only_unchanged_rewrites_raises_no_alarm(scene):
    again = write("storage.cfg", "dir: local\n  path  /var/lib/vz")
    scene.split([again], [write("storage.cfg", "")], paths=(b"storage.cfg",))
    assert read_metadata(scene.kept).is_merged


def test_file_changed_after_planning_is_skipped_and_reported(scene, monkeypatch):
    scene.split([write("storage.cfg", "this\n"), write("new", "1")], [])
    (scene.mount / "storage.cfg").write_text("just now")
    status, output = scene.merge("--yes")
    assert status == 1
    assert "not merged: storage.cfg: the file has changed since the plan" in output
    assert (scene.text("storage.cfg"), scene.text("new")) == ("just now", "1")
    assert not (read_metadata(scene.kept) or pytest.fail("no note")).is_merged


def test_a_tree_that_another_node_has_merged_is_not_offered(scene):
    scene.split([write("new", "1")], [])
    note = read_metadata(scene.kept)
    assert note is not None
    (scene.mount / "priv/merged-trees").write_text(f"{note.checksum}\n")
    assert scene.merge() == (0, NOTHING)


def test_second_tree_from_the_same_side_is_not_merged(scene):
    scene.split([write("new", "1")], [])
    (scene.mount / "priv/merged-trees").write_text(f"of-a-later-tree branch={ERA.hex()}\n")
    status, output = scene.merge("--yes")
    assert (status, "has already been merged" in output) == (1, True)
    assert not (scene.mount / "new").exists()


def test_without_a_base_both_sides_are_listed_and_nothing_is_merged(scene):
    there = [write("new", "1"), write("storage.cfg", "this\n")]
    scene.split(there, [write("theirs", "2")], has_base=False)
    status, output = scene.merge("--yes")
    assert status == 1
    assert "it is not known which side has changed new, storage.cfg and theirs" in output
    assert not (scene.mount / "new").exists()
    assert scene.merge(answer="y\n")[0] == 0
    assert scene.merge() == (0, NOTHING)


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
def test_obstacle_to_a_merge_is_reported_immediately(
    scene,
    monkeypatch,
    fault,
    sentence,
):
    fault(monkeypatch)
    with pytest.raises(CommandError, match=sentence):
        scene.merge()


def test_a_dry_run_shows_every_line_that_would_change_but_no_secret(scene):
    rules = "[OPTIONS]\n\nenable: 0\n" + "".join(f"log_{number}: 1\n" for number in range(20))
    there = [write("datacenter.cfg", "keyboard: fr\n"), write("firewall/cluster.fw", rules)]
    there += [write("priv/token.cfg", "a@pve!t hunter2\n"), write("vzdump.conf", "\x1b[2J")]
    scene.split(there, [write("datacenter.cfg", "keyboard: de\nconsole: vv\n")])
    status, output = scene.merge("--dry-run")
    assert status == 1
    assert "keyboard de -> fr" in output
    assert all(line.replace(":", "") in output for line in rules.splitlines())
    assert re.search("priv/token.cfg:a@pve!t +value HIDDEN", output)
    assert not any(hidden in output for hidden in ("hunter2", "\x1b"))
    assert scene.follow(output, "To run this merge:") == 0
    assert scene.text("firewall/cluster.fw") == rules


def test_ticket_keys_that_both_sides_rotated_leave_nothing_to_do(scene):
    paths = ("authkey.pub", "priv/authkey.key")
    scene.split(*([write(path, key) for path in paths] for key in ("ours", "theirs")))
    for options in (["--dry-run"], []):
        status, output = scene.merge(*options)
        assert (status, "harmless" in output) == (0, True)
    assert [scene.text(path) for path in paths] == ["theirs", "theirs"]
    assert read_metadata(scene.kept).is_merged


@pytest.mark.parametrize("answer", ["", "n\n"])
@pytest.mark.parametrize("option", ["--removals", "--dismiss"])
def test_unconfirmed_command_prints_its_non_interactive_form(scene, option, answer):
    scene.split([remove("storage.cfg")], [])
    status, output = scene.merge(option, answer=answer)
    assert status == 1
    assert scene.follow(output, "without confirmation:", answer="") == 0
    assert (scene.mount / "storage.cfg").exists() is (option == "--dismiss")


@pytest.mark.parametrize(
    ("there", "here", "heading", "result"),
    [
        (remove("nodes/two/notes"), [], "removals too:", None),
        (remove("nodes/two/notes"), [write("nodes/two/notes", "x")], "To remove a file", None),
        (write("nodes/two/notes", "y"), [write("nodes/two/notes", "x")], "To take this", "y"),
        (
            write("nodes/two/notes", "y"),
            [remove("nodes/two/notes"), remove("nodes/two")],
            "To take this",
            "y",
        ),
    ],
)
def test_unmerged_change_is_listed_with_a_command_to_apply_it(scene, there, here, heading, result):
    scene.split([there], here)
    status, output = scene.merge("--yes")
    assert status == 1
    assert scene.follow(output, heading) == 0
    notes = scene.mount / "nodes/two/notes"
    assert (notes.read_text() if notes.exists() else None) == result


@pytest.mark.parametrize(
    ("path", "content", "heading"),
    [
        ("datacenter.cfg", "keyboard: {}\n", "To copy individual lines"),
        ("nodes/one/qemu-server/101.conf", "smbios1: uuid={}\n", "To copy individual lines"),
        ("nodes/one/pve-ssl.pem", "{}", "only works with its own certificate"),
        ("corosync.conf", "{}", "pmxcfs-ctl cluster edit"),
    ],
)
def test_no_copy_is_advised_that_would_overwrite_something_else(scene, path, content, heading):
    scene.split(*([write(path, content.format(word))] for word in ("aa", "bb")))
    _, output = scene.merge("--yes")
    (summary,) = scene.state.glob("config.db.merge-*/left.txt")
    for text in (output, summary.read_text()):
        assert heading in text
        assert "cp -i" not in text


MOVED = "nodes/one/qemu-server/101.conf", "nodes/two/qemu-server/101.conf"
IN_USE = [
    (
        "ha/resources.cfg",
        "vm: 100\n\tstate ignored\n\nvm: 101\n\tstate started\n",
        "is managed by HA",
    ),
    (".rrd", "pve2.3-vm/101:55:b:running:0:1700000000:1\n", "is running"),
    (".rrd", "pve-vm-9.0/101:55:b:paused:0:1700000000:1\n", "is running"),
    (".rrd", "pve-vm-9.0/100:0:a:stopped:0:1700000000:1\n", "may be running"),
    (".rrd", "pve-vm-9.0/101:0:b:stopped:0:1700000000:1\n", "may be running"),
]


@pytest.mark.parametrize(("path", "text", "reason"), IN_USE)
@pytest.mark.parametrize("edit", [move(*MOVED), remove(MOVED[0]), write(MOVED[0], "meta: ctime=2")])
def test_a_guest_in_use_keeps_its_configuration(scene, monkeypatch, edit, path, text, reason):
    monkeypatch.setattr("pmxcfs.tools.system.proxmox.SAMPLE_WAIT_S", 0)
    scene.split([edit], [write("notes", "x")])
    (scene.mount / path).write_text(text)
    status, output = scene.merge("--yes", "--removals")
    assert (status, scene.text(MOVED[0])) == (1, "meta: ctime=1\nname: b\n")
    assert f"guest 101 {reason}" in output
    assert "rm -i" not in output


@pytest.mark.parametrize(("state", "options"), [("stopped", []), ("running", ["--force"])])
def test_a_guest_is_moved_if_it_is_stopped_or_by_force(scene, state, options):
    scene.split([move(*MOVED)], [write("ha/resources.cfg", "vm: 101\n\tstate ignored\n")])
    (scene.mount / ".rrd").write_text(f"pve2.3-vm/101:0:b:{state}:0:{int(time.time()) + 4}:1\n")
    status, output = scene.merge("--yes", *options)
    assert (status, (scene.mount / MOVED[1]).exists()) == (0, True)
    assert ("guest 101 is running" in output) == bool(options)


def test_addresses_in_a_diff_do_not_become_emoji(scene):
    line = "net0: virtio=BC:24:11:AB:7F:01,ip6=fd00:100::1"
    scene.split([write(GUEST, f"{line}\n")], [write("notes", "x")])
    assert line.removeprefix("net0: ") in scene.merge("--dry-run")[1]


def test_a_harmful_result_is_explained_and_no_command_is_offered_that_causes_it(scene):
    twin = "smbios1: uuid=1\n"
    scene.split([write(GUEST, twin)], [write("nodes/two/qemu-server/106.conf", twin)])
    status, output = scene.merge("--yes", "--force")
    assert (status, (scene.mount / GUEST).exists()) == (1, False)
    assert "guest 105 would have the same UUID 1 as guest 106" in output
    assert "cp -i" not in output


def test_many_conflicts_with_one_reason_state_it_once(scene):
    paths = [f"nodes/one/qemu-server/{vmid}.conf" for vmid in range(200, 230)]
    scene.split(*([write(path, f"name: {name}\n") for path in paths] for name in "ab"))
    output = scene.merge("--dry-run")[1]
    assert output.count("each side has given this VMID") == 1
    assert "guests 200-229" in output


@pytest.mark.parametrize(
    ("edit", "vmid"),
    [
        (write("virtual-guest/used-guest-ids", "100-110\n112\n"), 111),
        (write("datacenter.cfg", "next-id: lower=500,upper=600\n"), 500),
    ],
)
def test_the_suggested_vmid_is_one_that_proxmox_would_give(scene, edit, vmid):
    scene.split([write(GUEST, "name: ours\n")], [write(GUEST, "name: theirs\n"), edit])
    assert f"under the free VMID {vmid}:" in scene.merge("--yes")[1]


def test_no_copy_is_suggested_that_would_give_two_guests_one_volume(scene):
    disk = "scsi0: local:105/vm-105-disk-0.raw\n"
    scene.split([write(GUEST, f"{disk}name: ours\n")], [write(GUEST, f"{disk}name: theirs\n")])
    said = scene.merge("--yes")[1]
    assert "cp -i" not in said
    assert "would share local:105/vm-105-disk-0.raw with guest 105" in said


def test_conflicts_are_rows_of_the_table_with_the_names_that_restore_accepts(scene):
    def side(word):
        storages = f"dir: local\n\tpath /{word}\n\ndir: {word}\n\tpath /new/{word}\n\n"
        return [write("storage.cfg", storages), write("datacenter.cfg", f"keyboard: {word}\n")]

    scene.split([*side("fr"), remove(MOVED[0])], side("it"))
    rows = " ".join(scene.merge("--dry-run")[1].split())
    assert "storage.cfg:fr type dir, path /new/fr this node create" in rows
    assert "storage.cfg:local path /it -> /fr this node stay [1]" in rows
    assert "datacenter.cfg keyboard it -> fr this node stay [1]" in rows
    assert "guest 101 on one, meta ctime=1, name b this node stay [2]" in rows
    assert "[1] both sides have changed datacenter.cfg (keyboard); local in storage.cfg" in rows


def test_nothing_is_written_that_the_plan_did_not_show(scene):
    def contents():
        return {x: x.is_file() and x.read_bytes() for x in scene.mount.rglob("*")}

    before = [write("empty/file", ""), remove("empty/file"), write("priv/lock/held", "")]
    scene.split([remove("empty"), write("notes", "1")], [], before=before)
    old = contents()
    status, output = scene.merge("--removals", answer="y\n")
    changed = {str(x.relative_to(scene.mount)) for x, _ in old.items() ^ contents().items()}
    plan = output.partition("Merge 2 changes into the cluster?")[0]
    assert (status, changed) == (0, {"empty", "notes", "priv/merged-trees"})
    assert [path for path in changed if path not in plan.split("\n", 1)[1]] == []


def test_a_plan_with_500_guests_fits_a_few_screens(scene):
    def guests(vmids, text):
        path = "nodes/one/qemu-server/{}.conf"
        return [write(path.format(x), f"{text}smbios1: uuid={x}\n") for x in vmids]

    moves = [
        move(f"nodes/one/qemu-server/{x}.conf", f"nodes/two/qemu-server/{x}.conf")
        for x in range(600, 700)
    ]
    there = [*guests(range(200, 600), "memory: 2\n"), *moves]
    before = guests(range(200, 700), "memory: 1\n")
    scene.split(there, guests(range(500, 600), "memory: 3\n"), before=before)
    output = scene.merge("--yes")[1]
    lines = output.splitlines()
    assert len(lines) < 50
    assert max(len(x) for x in lines if "this node  " in x) <= 100
    assert re.search(r"guests 200-499 +memory 1 -> 2 +this node +change", output)
    assert re.search(r"guests 500-599 +memory 3 -> 2 +this node +stay \[1\]", output)
    assert "each of the guests 600-699 may be running" in output
    (summary,) = scene.state.glob("config.db.merge-*/left.txt")
    assert summary.read_text().count("cp -iT") == 100


@pytest.fixture
def proxmox(monkeypatch):
    """A host with Proxmox VE, on which no storage answers."""
    context = Context(Inventory(lambda *_: None))
    monkeypatch.setattr(merger, "CheckFacts", lambda _nodes: lambda *_: context)


CONTAINER = "nodes/one/lxc/200.conf"
ROOT_DISK = "rootfs: local:200/vm-200-disk-0.raw\n"


@pytest.mark.parametrize("text", ["", "memory: 1\n"])
@pytest.mark.parametrize("here", [[], [write(CONTAINER, f"cores: 2\n{ROOT_DISK}")]])
def test_a_guest_that_works_is_not_replaced_by_a_damaged_one(scene, text, here):
    scene.split([write(CONTAINER, text)], here, before=[write(CONTAINER, ROOT_DISK)])
    status, output = scene.merge("--yes")
    assert (status, ROOT_DISK in scene.text(CONTAINER)) == (1, True)
    assert "cp -i" not in output


@pytest.mark.parametrize("is_new", [False, True])
def test_a_merge_fails_if_what_it_has_merged_is_damaged(scene, proxmox, is_new):
    before = [] if is_new else [write(CONTAINER, "memory: 1\n")]
    scene.split([write(CONTAINER, "memory: 2\n")], [], before=before)
    status, output = scene.merge("--yes")
    assert (status, scene.text(CONTAINER)) == (1, "memory: 2\n")
    assert "these do not work afterwards: guest 200" in output
    assert output.endswith("\n1 change merged, 1 left for you.\n")


def test_damage_in_a_unit_that_is_not_merged_is_no_failure(scene, proxmox):
    scene.split([write("notes", "1")], [], before=[write(CONTAINER, "memory: 1\n")])
    assert scene.merge("--yes")[0] == 0


def test_no_removal_is_suggested_for_a_guest_in_use(scene):
    scene.split([remove(MOVED[0])], [write(MOVED[0], "meta: ctime=1\nname: c\n")])
    (scene.mount / ".rrd").write_text("pve2.3-vm/101:55:b:running:0:1700000000:1\n")
    output = scene.merge("--yes")[1]
    assert "rm -i" not in output
    assert "Look for its process on each node" in output


def test_no_copy_is_suggested_that_is_only_safe_after_another_one(scene):
    paths = [f"nodes/one/qemu-server/{vmid}.conf" for vmid in (200, 201)]
    twin = "smbios1: uuid=1\n"
    there = [remove(paths[0]), write(paths[1], twin)]
    here = [write(paths[0], f"name: a\n{twin}"), remove(paths[1])]
    scene.split(there, here, before=[write(paths[0], twin), write(paths[1], "name: b\n")])
    output = scene.merge("--yes")[1]
    assert "cp -i" not in output
    assert "guest 201 would have the same UUID 1 as guest 200" in output


def test_a_copy_that_was_not_checked_is_not_suggested(scene, monkeypatch):
    monkeypatch.setattr(suggestions, "CHECKED_FILES_MAX", 0)
    monkeypatch.setattr(suggestions, "COMMANDS_MAX", 1)
    scene.split(*([write(path, text) for path in "ab"] for text in "12"))
    output = scene.merge("--yes")[1]
    assert output.count("cp -i") == 1
    assert "# b: there are too many conflicts" in output


@pytest.mark.parametrize("paths", [("new", "new/file"), ("new/file", "new")])
def test_no_copy_is_suggested_to_a_path_that_is_taken(scene, paths):
    scene.split(*([write(path, "1")] for path in paths))
    output = scene.merge("--yes")[1]
    assert "cp -i" not in output
    assert f"this-node/{paths[0]}\n" in output


def test_a_renumbered_guest_gets_its_firewall(scene):
    rules = "[OPTIONS]\nenable: 1\n"
    there = [write(GUEST, "name: ours\n"), write("firewall/105.fw", rules)]
    scene.split(there, [write("nodes/two/lxc/105.conf", ROOT_DISK)])
    output = scene.merge("--yes")[1]
    for line in re.findall(r"(?m)^    (.*cp -i .*)", output):
        subprocess.run(line, shell=True, check=True)
    assert scene.text("nodes/one/qemu-server/102.conf") == "name: ours\n"
    assert scene.text("firewall/102.fw") == rules


@pytest.mark.parametrize("has_base", [True, False])
@pytest.mark.parametrize("is_removal", [False, True])
def test_no_conflict_shows_a_secret(scene, has_base, is_removal):
    old, there, here = ([write(*each) for each in planted(IN_TREE, x).items()] for x in (1, 2, 3))
    there = [*map(remove, IN_TREE)] if is_removal else there
    guests = [remove(f"nodes/one/qemu-server/{vmid}.conf") for vmid in (100, 101)]
    scene.split(there, here, before=[*guests, *old], has_base=has_base)
    output = scene.merge("--yes")[1]
    (summary,) = scene.state.glob("config.db.merge-*/left.txt")
    assert "stay [1]" in output
    assert MARKER.findall(output + summary.read_text()) == []
