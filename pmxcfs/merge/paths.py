"""Which paths are never merged, which belong together, and where directories have gone."""

import re
from collections.abc import Iterable
from typing import Final

from pmxcfs.tree.entry import Inode, split
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import is_draft, is_program_state
from pmxcfs.tree.tree import Tree

_NEVER: Final = re.compile(rb"corosync\.conf(\..*)?|priv/lock(/.*)?|priv/merged-trees", re.DOTALL)
_KEY: Final = re.compile(rb"(.*?)\.(key|pem|crt|pub|csr)(\.old)?", re.DOTALL)


def is_merged(path: bytes) -> bool:
    """Whether a path takes part in merges: no states of programs, locks, or unfinished files."""
    return not (_NEVER.fullmatch(path) or is_program_state(path) or is_draft(path))


def pair_of(path: bytes) -> bytes | None:
    """Return what a key and its certificate have in common; None for other files."""
    found = _KEY.fullmatch(path.removeprefix(b"priv/"))
    return found[1] if found is not None else None


class MovedDirectories:
    """Where the content of directories is now that a tree no longer has.

    Only empty directories can be renamed, so their files were moved one by one.

    Args:
        tree: the later state.
        moves: the old and new path of each file that has moved.
    """

    def __init__(self, tree: Tree, moves: Iterable[tuple[bytes, bytes]]) -> None:
        self._new_of: dict[bytes, bytes | None] = {}
        for old, new in moves:
            (before, name), (after, new_name) = split(old), split(new)
            if name == new_name:
                self._note(tree, before, after)

    def _note(self, tree: Tree, old: bytes, new: bytes) -> None:
        while old and new and old != new and tree.find(old) is None:
            if self._new_of.setdefault(old, new) != new:
                self._new_of[old] = None  # its files went to several places
            (old, name), (new, other) = split(old), split(new)
            if name != other:
                break

    def follow(self, path: bytes) -> bytes:
        """Return where a file would be that somebody has made at the old path."""
        directory = split(path)[0]
        while directory:
            new = self._new_of.get(directory)
            if new is not None:
                target = new + path[len(directory) :]
                return target if _kind_at(target) == _kind_at(path) else path
            directory = split(directory)[0]
        return path


def _kind_at(path: bytes) -> str | None:
    guest = parse_guest_path(path)
    return None if guest is None else guest.kind


def paths_of(tree: Tree) -> dict[Inode, bytes]:
    """Return the paths of all entries but the root."""
    paths: dict[Inode, bytes] = {}
    waiting = [(tree.root.inode, b"")]
    while waiting:
        parent, above = waiting.pop()
        for entry in tree.children(parent):
            paths[entry.inode] = path = above + entry.name
            if entry.is_directory:
                waiting.append((entry.inode, path + b"/"))
    return paths
