"""Which paths configure a guest, and what happens to the list of guests."""

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.tree.entry import Entry, EntryType, Inode
from pmxcfs.core.tree.guests import GuestList, GuestPath, parse_guest_path
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import Memdb
from tests.support.scenes.tree import a_memdb, do, put, refusal

NODES = ("nodes/", "nodes/a/", "nodes/a/qemu-server/", "nodes/a/lxc/", "nodes/a/openvz/")
OTHER = ("nodes/b/", "nodes/b/qemu-server/", "nodes/b/lxc/")


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (b"nodes/a/qemu-server/100.conf", GuestPath(100, "a", "qemu")),
        (b"nodes/a/lxc/1.conf", GuestPath(1, "a", "lxc")),
        (b"nodes/a-1-B/openvz/4294967295.conf", GuestPath(4294967295, "a-1-B", "openvz")),
        (b"nodes/1/lxc/7.conf", GuestPath(7, "1", "lxc")),
        (b"nodes/a/qemu-server/4294967296.conf", None),
        (b"nodes/a/qemu-server/1%s.conf" % (b"0" * 5000), None),
        (b"nodes/a/qemu-server/0.conf", None),
        (b"nodes/a/qemu-server/0100.conf", None),
        (b"nodes/a/qemu-server/1a.conf", None),
        (b"nodes/a/qemu-server/100.conf.tmp.5", None),
        (b"nodes/a/qemu-server/100.conf\n", None),
        (b"nodes/a/qemu-server/\xd9\xa1.conf", None),
        (b"nodes/a/qemu-server/.conf", None),
        (b"nodes/a/qemu/100.conf", None),
        (b"others/a/lxc/100.conf", None),
        (b"nodes/-a/lxc/100.conf", None),
        (b"nodes/a-/lxc/100.conf", None),
        (b"nodes/a.b/lxc/100.conf", None),
        (b"nodes/a_b/lxc/100.conf", None),
        (b"nodes/a\n/lxc/100.conf", None),
        (b"nodes//lxc/100.conf", None),
        (b"nodes//a/lxc/100.conf", None),
        (b"/nodes/a/lxc/100.conf", None),
        (b"nodes/a/lxc/100.conf/", None),
        (b"nodes/a/lxc/x/100.conf", None),
        (b"", None),
    ],
)
def test_guest_is_parsed_from_its_path(path, expected):
    assert parse_guest_path(path) == expected


def listed(memdb):
    return {guest.vmid: (guest.node, guest.kind, guest.version) for guest in memdb.guests}


def test_write_is_refused_if_another_guest_has_taken_the_vmid():
    memdb = a_memdb(*NODES, *OTHER, "nodes/a/lxc/100.conf", "nodes/b/lxc/100.conf/")
    do(memdb, Delete(b"nodes/b/lxc/100.conf"))
    do(memdb, Create(b"nodes/b/lxc/100.conf"))
    assert refusal(memdb, Write(b"nodes/a/lxc/100.conf", 0, b"x")) == "EEXIST"
    do(memdb, Delete(b"nodes/a/lxc/100.conf"))
    assert (listed(memdb), memdb.guests.version) == ({}, 4)


def test_a_directory_named_like_a_configuration_unregisters_the_id_when_deleted():
    memdb = a_memdb(*NODES, *OTHER, "nodes/a/lxc/100.conf")
    do(memdb, Mkdir(b"nodes/b/lxc/100.conf"))
    assert 100 in listed(memdb)
    do(memdb, Delete(b"nodes/b/lxc/100.conf"))
    assert 100 not in listed(memdb)


def test_renaming_a_directory_named_like_a_configuration_keeps_the_guest_list():
    memdb = a_memdb(*NODES, *OTHER, "nodes/a/lxc/100.conf", "nodes/b/lxc/100.conf/")
    do(memdb, Rename(b"nodes/b/lxc/100.conf", b"nodes/b/lxc/101.conf"))
    assert (memdb.guests.version, listed(memdb)) == (1, {100: ("a", "lxc", 1)})


def test_cached_vmlist_is_invalidated_by_every_guest_change():
    memdb = a_memdb(*NODES)
    for change in (Create(b"nodes/a/lxc/100.conf"), Delete(b"nodes/a/lxc/100.conf")):
        memdb.guests.text = b"made before"
        do(memdb, change)
        assert memdb.guests.text is None
    memdb.guests.text = b"made before"
    do(memdb, Create(b"nodes/a/lxc/100.tmp"))
    assert memdb.guests.text == b"made before"
    memdb.replace(a_memdb().tree, now_s=0)
    assert memdb.guests.text is None


@pytest.mark.parametrize("paths", [("file",), ("nodes",)])
def test_guest_list_keeps_its_version_without_a_nodes_directory(paths):
    assert Memdb(a_memdb(*paths).tree, now_s=0).guests.version == 0


def test_tree_with_a_duplicate_vmid_is_refused_and_the_guest_list_is_intact():
    tree = a_memdb(*NODES, *OTHER, "nodes/a/lxc/100.conf", "nodes/b/lxc/101.conf").tree
    twin = tree.find(b"nodes/b/lxc/101.conf")
    assert twin is not None
    memdb = Memdb(tree, now_s=0)
    put(memdb, "nodes/a/lxc/100.conf", b"x")
    tree.remove(twin.inode)
    tree.put(type(twin)(twin.inode, twin.parent, 1, 1, 1, twin.type, b"100.conf"))
    with pytest.raises(StorageError, match=r"more than one configuration file: \[100\]"):
        GuestList().rebuild(tree)
    with pytest.raises(StorageError, match="100"):
        memdb.replace(tree, now_s=0)
    assert 100 in listed(memdb)


@pytest.mark.parametrize("directory", ["qemu-server", "lxc", "openvz"])
def test_file_in_place_of_a_guest_directory_is_refused(directory):
    tree = a_memdb("nodes/", "nodes/a/", f"nodes/a/{directory}").tree
    with pytest.raises(StorageError, match=f"nodes/a/{directory}.* is not a directory"):
        Memdb(tree, now_s=0)


def test_invalid_node_names_are_not_searched_for_guests():
    tree = a_memdb("nodes/", "nodes/a.b/", "nodes/a.b/lxc", "nodes/file").tree
    assert len(Memdb(tree, now_s=0).guests) == 0


def test_a_tree_that_is_refused_changes_nothing():
    refused = a_memdb("nodes/", "nodes/a/").tree
    node = refused.find(b"nodes/a")
    assert node is not None
    refused.put(Entry(Inode(9), node.inode, 9, 1, 1, EntryType.FILE, b"lxc"))
    memdb = a_memdb(*NODES, "nodes/a/lxc/100.conf")
    tree, guests, count = memdb.tree, listed(memdb), memdb.counters.count_of[b"user.cfg"]
    with pytest.raises(StorageError):
        memdb.replace(refused, now_s=0)
    assert (memdb.tree, listed(memdb), memdb.counters.count_of[b"user.cfg"]) == (
        tree,
        guests,
        count,
    )


def test_loaded_tree_registers_its_guests_with_increasing_versions():
    memdb = a_memdb(*NODES, *OTHER, "nodes/a/lxc/100.conf", "nodes/b/lxc/101.conf")
    do(memdb, Mkdir(b"nodes/a/lxc/102.conf"))
    loaded = Memdb(memdb.tree, now_s=0)
    assert loaded.guests.version == 1
    assert sorted(guest.version for guest in loaded.guests) == [1, 2]
    loaded.replace(memdb.tree, now_s=0)
    assert loaded.guests.version == 2
    assert sorted(guest.version for guest in loaded.guests) == [3, 4]
    assert {vmid: value[:2] for vmid, value in listed(loaded).items()} == {
        100: ("a", "lxc"),
        101: ("b", "lxc"),
    }


def test_the_version_changes_when_a_tree_without_nodes_empties_the_list():
    memdb = a_memdb(*NODES, "nodes/a/lxc/100.conf")
    before = memdb.guests.version
    memdb.replace(a_memdb().tree, now_s=0)
    assert not listed(memdb)
    assert memdb.guests.version != before
