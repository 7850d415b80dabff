"""No path on the command line of undo, history or show is silently passed over."""

import pytest

from pmxcfs.core.tree.operations import Delete, Rename
from tests.support.scenes.history import printed_commands


@pytest.mark.parametrize("path", ["{}/ceph.conf", "{}/pve/ceph.conf", "/etc/pve/c*.conf"])
def test_links_and_patterns_reach_the_file(node, tmp_path, path):
    (tmp_path / "pve").symlink_to("/etc/pve")
    (tmp_path / "ceph.conf").symlink_to("pve/ceph.conf")
    path = path.format(tmp_path)
    for text in (b"old", b"new"):
        node.save(b"ceph.conf", text)
        node.pause()
    assert node.run(f"history {path}")[1].count("ceph.conf: ") == 2
    assert node.run(f"show {path}") == (0, "new")
    assert node.run(f"undo --yes {path}")[0] == 0
    assert node.files() == {b"ceph.conf": b"old"}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("history /etc/pev/a", "is not in /etc/pve"),
        ("history /etc/pve/a,/etc/pve/b", "not commas"),
        ("show ?", "specify one file"),
        ("undo --before 11:30", "--since"),
        ("undo --yes a", "not complete"),
        ("undo --yes d", "not complete"),
    ],
)
def test_a_command_that_cannot_do_anything_fails(node, line, message):
    for path in (b"a", b"b", b"d/f"):
        node.save(path, b"text")
    status, said = node.run(line)
    assert status != 0
    assert message in said


def test_a_vmid_means_its_guest_on_whichever_node_it_is(node):
    old, new = (b"nodes/node%d/lxc/100.conf" % number for number in (1, 2))
    node.make_directories(b"nodes/node2/lxc")
    node.save(old, b"cores: 1\n")
    node.pause()
    node.save(old, b"cores: 1\nlock: migrate\n")
    node.do(Rename(old, new))
    node.save(new, b"cores: 1\n")
    node.pause()
    node.save(new, b"cores: 2\n")
    node.pause()
    first = next(each.number for each in node.revisions(old) if each.path)
    assert node.run(f"undo --yes --to {first} 100")[0] == 0
    assert (node.files()[new], old in node.files()) == (b"cores: 1\n", False)
    node.pause()
    node.do(Delete(new))
    assert node.run("undo --yes 100")[0] == 0
    assert (node.files()[new], old in node.files()) == (b"cores: 1\n", False)


def test_a_file_whose_name_is_a_vmid_is_a_file(node):
    for path in (b"nodes/node2/lxc/100.conf", b"100"):
        node.save(path, path)
    assert node.run("show 100") == (0, "100")


@pytest.mark.parametrize("paths", ["a b c", "?"])
def test_paths_of_earlier_actions_are_listed_with_their_commands(node, paths):
    for path in (b"a", b"b", b"c"):
        node.save(path, path)
    before = node.files()
    for path in before:
        node.pause()
        node.do(Delete(path))
    status, said = node.run(f"undo --yes {paths}")
    assert (status, len(node.files())) == (1, 1)
    assert [node.run(command)[0] for command in printed_commands(said)] == [0, 0]
    assert node.files() == before


@pytest.mark.parametrize(("count", "pause_s"), [(3, 3), (3, 500), (25, 3)])
def test_a_series_of_removals_in_a_directory_gets_one_command_for_the_rest(node, count, pause_s):
    paths = [b"d/%d" % number for number in range(count)]
    for path in (b"d/obsolete", *paths):
        node.save(path, path)
    node.pause()
    node.do(Delete(b"d/obsolete"))
    node.pause(3600)
    before = node.files()
    for path in paths:
        node.pause(pause_s)
        node.do(Delete(path))
    status, said = node.run("undo --yes d")
    assert (status, set(node.files())) == (1, {b"d", paths[-1]})
    assert [node.run(command)[0] for command in printed_commands(said)] == [0]
    assert node.files() == before


def test_an_earlier_removal_does_not_fail_the_undo_of_an_edit(node):
    for path in (b"d/a", b"d/b"):
        node.save(path, b"good")
    node.pause()
    node.do(Delete(b"d/a"))
    node.pause()
    node.save(b"d/b", b"bad")
    assert node.run("undo --yes d")[0] == 0
    assert node.files() == {b"d": None, b"d/b": b"good"}
