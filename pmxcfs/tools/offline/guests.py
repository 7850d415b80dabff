"""Makes sure that no guest is hidden: by a link of the mount, or by being left out unnoticed.

The mount shows ``local``, ``qemu-server``, ``lxc`` and ``openvz`` as links into ``nodes/NODE``,
whatever the tree has under these names. A copy that followed the links has directories there.
"""

import os
import re
from collections.abc import Iterator
from errno import EEXIST

from pmxcfs.core.errors import StorageError
from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.terminal.output import guest_counts, plural, printable
from pmxcfs.core.tree.entry import ROOT_INODE, Entry
from pmxcfs.core.tree.guests import DIRECTORY_OF_KIND, NODES_DIRECTORY, GuestList, parse_guest_path
from pmxcfs.core.tree.operations import Create, Mkdir, Operation, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.findings import Examination, ProblemKind, RejectedEntry, Severity
from pmxcfs.tools.paths import through_own_links

VIRTUAL_LINKS = (b"local", b"lxc", b"openvz", b"qemu-server")

_CONFIG_NAME = re.compile(rb"([1-9][0-9]{0,9})\.conf(?:[.~].*)?", re.DOTALL)


def vmid_in(path: bytes) -> int | None:
    """Return the VMID if a file is named like a guest's configuration, or like a copy of one."""
    match = _CONFIG_NAME.fullmatch(path.rpartition(b"/")[2])
    return int(match[1]) if match else None


def is_node_name(name: bytes) -> bool:
    """Whether a node with this name can have guests."""
    return parse_guest_path(b"nodes/%s/lxc/100.conf" % name) is not None


def guests_of(tree: Tree) -> GuestList:
    """Return the guests that a mount of a valid tree shows."""
    guests = GuestList()
    guests.rebuild(tree)
    return guests


def summary(tree: Tree) -> str:
    """Return the number of guests in a tree, such as "3 guests (2 on pve1, 1 on pve2)"."""
    return guest_counts(guest.node for guest in guests_of(tree))


def left_out(found: Examination) -> Iterator[str]:
    """Yield a sentence for each guest configuration of the input that is no guest of the tree."""
    tree = found.tree
    guests = guests_of(found.tree)
    for rejected in found.rejected_entries:
        for entry in (rejected.entry, *rejected.below):
            if not entry.is_directory and (vmid := vmid_in(entry.name)):
                what = "a second configuration of guest" if guests.get(vmid) else "guest"
                yield f"{what} {vmid}: inode {entry.inode} is set aside"
    for path in found.unused_paths:
        if (vmid := vmid_in(path)) and not guests.get(vmid):
            yield f"guest {vmid}: '{printable(path)}' in the backup is not used"
    for entry in tree.entries():
        if not entry.is_directory and (vmid := vmid_in(entry.name)) and not guests.get(vmid):
            yield (
                f"guest {vmid}: '{printable(tree.path_of(entry.inode))}' is kept as an ordinary "
                f"file, since its path is not nodes/NODE/qemu-server/{vmid}.conf or "
                f"nodes/NODE/lxc/{vmid}.conf"
            )


def check_links(found: Examination) -> None:
    """Report the files that the mount's links hide."""
    guests = guests_of(found.tree)
    for name in VIRTUAL_LINKS:
        files = [
            (path, entry) for path, entry in _below(found.tree, name) if not entry.is_directory
        ]
        if not files:
            continue
        hidden = (parse_guest_path(through_own_links(path, b"node")) for path, _ in files)
        vmids = sorted(guest.vmid for guest in hidden if guest and not guests.get(guest.vmid))
        sentence = (
            f"the mount shows a link at '{name.decode()}', which hides {plural(len(files), 'file')}"
        )
        if vmids:
            sentence += f", including the guests {', '.join(map(str, vmids))}"
        found.add_problem(
            ProblemKind.HIDDEN, sentence, Severity.WRONG if vmids else Severity.WARNING
        )


def reveal(found: Examination, node: bytes | None) -> bool:
    """Move what the links hide to ``nodes/NODE``, unless it is there already.

    Without ``node``, the tree has to show which one the links pointed to. If it does not, nothing
    is changed, and the result is false. A file that conflicts with another one is set aside.
    """
    tree = found.tree
    hidden = [pair for name in VIRTUAL_LINKS for pair in _below(tree, name)]
    files = [(path, entry) for path, entry in hidden if not entry.is_directory]
    node = node or _likely_node(tree, files)
    if files and node is None:
        return False
    for _, entry in reversed(hidden):
        tree.remove(entry.inode)
    if not files or node is None:
        return True
    memdb = Memdb(tree, now_s=0)
    moved = 0
    for path, entry in hidden:
        target = through_own_links(path, node)
        twin = tree.find(_path_of_same_guest(memdb, target) or target)
        if twin is not None and (twin.type, twin.data) == (entry.type, entry.data):
            continue
        try:
            add(memdb, target, None if entry.is_directory else entry.data, entry.mtime)
            if not entry.is_directory:
                moved += 1
        except OSError as error:
            reason = (
                f"at '{printable(path)}' is hidden by a symbolic link of the mount, and cannot be "
                f"moved to '{printable(target)}': {error.strerror}"
            )
            found.rejected_entries.append(RejectedEntry(entry, reason))
    if moved:
        found.corrections.append(
            f"{plural(moved, 'file')} outside nodes/, such as in qemu-server/ or lxc/: moved to "
            f"nodes/{printable(node)}"
        )
    return True


def unknown_node_error(found: Examination) -> StorageError:
    """Return the error for hidden files that ``reveal`` cannot place."""
    names = [name.decode() for name in VIRTUAL_LINKS if found.tree.child(ROOT_INODE, name)]
    return StorageError(
        f"the mount would hide the files in {', '.join(names)}, because these paths are symbolic "
        "links into nodes/NODE. The backup does not say which node they belong to: repeat the "
        "command with --node NAME"
    )


def add(memdb: Memdb, path: bytes, content: bytes | None, mtime: int) -> None:
    """Add a file, or a directory if ``content`` is None, with its parents; or raise OSError."""
    tree = memdb.tree
    if other := _path_of_same_guest(memdb, path):
        raise OSError(EEXIST, f"'{printable(other)}' has the same VMID")
    operations: list[Operation] = []
    directory = path if content is None else path.rpartition(b"/")[0]
    while (existing := tree.find(directory)) is None:
        operations.insert(0, Mkdir(directory))
        directory = directory.rpartition(b"/")[0]
    if not existing.is_directory or (content is not None and tree.find(path) is not None):
        raise OSError(EEXIST, "another file has this path")
    if content is not None:
        operations.append(Create(path))
    if content:
        operations.append(Write(path, 0, content))
    for operation in operations:
        if (result := memdb.apply(operation, LOCAL_NODE_ID, mtime, mtime).result) < 0:
            raise OSError(-result, os.strerror(-result))


def _path_of_same_guest(memdb: Memdb, path: bytes) -> bytes | None:
    """Return where the tree has the guest whose VMID is in this path."""
    wanted = parse_guest_path(path)
    guest = memdb.guests.get(wanted.vmid) if wanted else None
    if guest is None:
        return None
    return b"nodes/%s/%s/%d.conf" % (guest.node.encode(), DIRECTORY_OF_KIND[guest.kind], guest.vmid)


def _below(tree: Tree, name: bytes) -> list[tuple[bytes, Entry]]:
    """Return a directory of the root and all below it with their paths, parents first."""
    top = tree.child(ROOT_INODE, name)
    pairs = [(name, top)] if top is not None and top.is_directory else []
    for path, entry in pairs:  # the list grows
        children = sorted(tree.children(entry.inode), key=lambda child: child.name)
        pairs += [(path + b"/" + child.name, child) for child in children]
    return pairs


def _likely_node(tree: Tree, files: list[tuple[bytes, Entry]]) -> bytes | None:
    """Return the only node of a tree, or the only one that has copies of hidden files."""
    top = tree.child(ROOT_INODE, NODES_DIRECTORY)
    entries = tree.children(top.inode) if top else []
    nodes = [entry.name for entry in entries if entry.is_directory and is_node_name(entry.name)]
    if len(nodes) > 1:
        nodes = [
            node
            for node in nodes
            if any(
                (twin := tree.find(through_own_links(path, node)))
                and twin.data == entry.data != b""
                for path, entry in files
            )
        ]
    return nodes[0] if len(nodes) == 1 else None
