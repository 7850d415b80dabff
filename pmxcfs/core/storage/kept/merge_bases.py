"""Stores the files needed for a three-way merge after a split brain, beside the database.

At the first change after nodes have left, this node stores a snapshot of its tree (the contents of
/etc/pve) from before that change. For example, ``config.db.common-812-2+3`` is version 812, at
which nodes 2 and 3 left. They may have missed the last changes, so ``config.db.common-812.undo``
holds the records to roll those changes back. Both files are deleted once these nodes are known to
have caught up.

If both sides have made changes and the other side's tree wins, this node's tree is saved as
``config.db.lost-DATE``. The *merge base* is the last tree that both sides had in common. It is
built by rolling back the kept tree or a snapshot, and stored as ``config.db.lost-DATE-base``.
Without a merge base, nothing is merged automatically.

See ``__init__.py`` for the overview.

Version numbers cannot replace a merge base: a file that was saved through a temporary file and
``mv`` looks new, and both sides assign the same inode numbers. So at the first change that an
absent node misses, a thread stores the whole tree, with undo records for its last 512 changes. A
log of all old entries would be smaller, but would have to be consistent with the database after
every crash.
"""

import json
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import takewhile
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.database import read_database, write_database
from pmxcfs.core.storage.effects import Loss, StoreCommonTree
from pmxcfs.core.storage.kept.encoding import decode_undos, encode_undos
from pmxcfs.core.three_way.by_entry import is_equivalent
from pmxcfs.core.tree.comparison import Fork, Undo, rewound
from pmxcfs.core.tree.entry import ROOT_INODE, Entry
from pmxcfs.core.tree.index import tree_checksum
from pmxcfs.core.tree.tree import Tree

log = get_logger("database")

# Suffixes for ``config.db.lost-DATE``. The version at which the trees diverged may only be known as
# a range. Then BASE is the tree at the upper bound, and CERTAIN the tree at the lower bound.
BASE: Final = "-base"
CERTAIN: Final = "-certain"
# Metadata, such as the nodes whose tree won. Do not add keys: earlier releases ignore a note that
# has an unknown key.
NOTE: Final = "-note"
# Holds both bounds of the range, and an id for this side of the partition.
FORK: Final = "-fork"
_COMMON_TEMPORARY: Final = ".common-new"
# In a snapshot's file name, this stands for the nodes that this node has never been in sync with.
_OTHERS: Final = "others"
_STORED: Final = re.compile(r"([0-9]+)-([0-9a-z+]+)")

PER_NODE_MAX: Final = 3
"""The maximum number of snapshots for a node that keeps leaving: the oldest and the newest."""


@value(frozen=True, slots=True)
class KeptTreeMetadata:
    """The metadata of a kept tree (``config.db.lost-DATE``), stored in its ``-note`` file.

    It says why the tree was saved, and whether it has been merged.

    Attributes:
        checksum: the tree's checksum, which is the same on all nodes that kept that tree.
        began_s: the time of its first change after it diverged from the winning tree; None if that
            is unknown.
        ended_s: the time of its last change; if ``is_rescued``, the time when it was saved.
        winner_ids: the nodes that had the winning tree.
        winner_version: the version of the winning tree.
        is_merged: whether somebody has merged it.
        is_rescued: whether it was saved because the database failed, and so should be restored.
    """

    checksum: str
    began_s: int | None
    ended_s: int
    winner_ids: tuple[int, ...]
    winner_version: int
    is_merged: bool = False
    is_rescued: bool = False

    @property
    def is_unmerged(self) -> bool:
        """Whether the kept tree may have changes that the cluster lacks."""
        return not (self.is_merged or self.is_rescued)


def read_metadata(kept: Path) -> KeptTreeMetadata | None:
    """Return the metadata of a kept tree (``config.db.lost-DATE``) from its ``-note`` file.

    The result is None if the metadata is unreadable, or if the tree was saved by an earlier release
    that wrote no metadata.
    """
    try:
        found = json.loads(_beside(kept, NOTE).read_bytes())
        return KeptTreeMetadata(**{**found, "winner_ids": tuple(found["winner_ids"])})
    except (OSError, ValueError, TypeError, KeyError):
        return None


def mark_lost(kept: Path, entries: Iterable[Entry], loss: Loss) -> None:
    """Write the metadata that marks a kept tree (``config.db.lost-DATE``) as needing a merge.

    ``entries`` is the content of that tree. ``loss`` describes the tree that replaced it: its
    version, and the nodes that had it.
    """
    tree = Tree.from_entries(entries)
    winners = tuple(sorted(loss.winners))
    checksum = tree_checksum(tree).hex()
    _write_metadata(
        kept, KeptTreeMetadata(checksum, None, tree.root.mtime, winners, loss.winner_version)
    )


def mark_rescued(kept: Path, ended_s: int) -> None:
    """Record that a ``config.db.lost-DATE`` file was saved because the database had failed.

    ``ended_s`` is the Unix time at which it was saved.
    """
    _write_metadata(kept, KeptTreeMetadata("", None, ended_s, (), 0, is_rescued=True))


def bases_of(kept: Path) -> list[Path]:
    """Return the merge base files of a kept tree (``config.db.lost-DATE``), the newer first.

    Usually there is one, ``config.db.lost-DATE-base``. There are two if it is not known exactly
    when the trees diverged: the latest and the earliest possible base. The list is empty if no base
    was stored.
    """
    paths = (_beside(kept, suffix) for suffix in (BASE, CERTAIN))
    # BASE is written last, so CERTAIN does not count without it.
    return list(takewhile(Path.exists, paths))


def branch_of(kept: Path) -> str | None:
    """Return an id for the side of the network partition on which a kept tree was changed.

    All ``config.db.lost-DATE`` files from the same side have the same id. None if it is unknown.
    """
    with suppress(OSError, IndexError):
        return f"branch={_beside(kept, FORK).read_text(errors='replace').split()[2]}"
    return None


def has_older_base(kept: Path) -> bool:
    """Whether the merge base of a ``config.db.lost-DATE`` file may be too old.

    Return true if a previous pmxcfs release wrote it. Those releases could pick a state of /etc/pve
    from some time before the nodes diverged.
    """
    return _beside(kept, BASE).exists() and not _beside(kept, FORK).exists()


def mark_merged(kept: Path, note: KeptTreeMetadata | None) -> None:
    """Record that a kept tree (``config.db.lost-DATE``) was merged, or is no longer needed.

    ``note`` is the tree's current metadata, whose other fields are kept; None if it has none.
    """
    _write_metadata(kept, replace(note or KeptTreeMetadata("", None, 0, (), 0), is_merged=True))


def remove_tree(path: Path) -> None:
    """Delete a ``config.db.lost-DATE`` file or a temporary database, with its companion files."""
    for suffix in ("", "-wal", "-shm", "-journal", BASE, CERTAIN, FORK, NOTE):
        _beside(path, suffix).unlink(missing_ok=True)


class CommonTreeFiles:
    """Manages the snapshots of /etc/pve that are taken when other nodes become unreachable.

    After a split brain, a snapshot provides the common ancestor for a three-way merge of both
    sides' changes. The files are in the database's directory. All methods block on disk I/O, and
    never raise.
    """

    def __init__(self, database: Path) -> None:
        self._database = database

    def store(self, common: StoreCommonTree) -> None:
        """Write a snapshot of /etc/pve to disk, after other nodes have become unreachable.

        ``common`` holds the snapshot's content and the ids of those nodes. If both sides now make
        changes, the snapshot provides the common ancestor for the merge. Up to ``PER_NODE_MAX``
        snapshots are kept for each absent node.
        """
        names = {str(node_id) if node_id else _OTHERS for node_id in common.nodes}
        version = _root_of(common.entries).version
        try:
            for stored, owners in self._stored():
                if stored >= version:  # that snapshot has changes that this node no longer has
                    self._remove(stored, owners)
            temporary = self._temporary_path(_COMMON_TEMPORARY)
            write_database(temporary, common.entries)
            write_atomically(self._undo_path(version), encode_undos(common.era, common.undos))
            temporary.rename(self._path(version, names))
            for name in names:
                versions = sorted(stored for stored, owners in self._stored() if name in owners)
                self._delete({name}, versions[1 : 1 - PER_NODE_MAX])
        except (OSError, StorageError) as error:
            with suppress(OSError):  # an incomplete file may have the disk's last blocks
                remove_tree(_beside(self._database, _COMMON_TEMPORARY))
            log.warning(
                "cannot store a merge base (a snapshot of /etc/pve) for the nodes that have "
                "left: if both sides make changes, these may have to be merged by hand",
                error=str(error),
            )

    def drop(self, nodes: Iterable[NodeId], *, are_all: bool) -> None:
        """Delete the /etc/pve snapshots taken when ``nodes`` left; call it once they are in sync.

        A snapshot that is shared with a node outside ``nodes`` stays. ``are_all`` means "all
        nodes": every snapshot is deleted, and ``nodes`` is ignored.
        """
        with suppress(OSError):
            stored = self._stored()
            everybody = {name for _, owners in stored for name in owners}
            names = everybody if are_all else {str(node_id) for node_id in nodes}
            self._delete(names, [version for version, _ in stored])
            self._temporary_path(_COMMON_TEMPORARY)

    def complete(self, kept: Path, entries: Sequence[Entry], loss: Loss) -> None:
        """Complete a kept tree by adding a file with its merge base, if possible.

        The merge base is the common ancestor of the kept tree and the cluster's. If the
        kept tree has nothing to merge, it is marked as merged.

        Args:
            kept: the path of the kept tree, ``config.db.lost-DATE``.
            entries: the content of the kept tree.
            loss: the version at which it diverged from the cluster, and the records to undo
                its last changes.
        """
        fork = loss.fork
        note = read_metadata(kept)
        if fork is None or note is None:
            return
        try:
            if source := self._source(fork, entries, loss):
                # One base if the fork is known exactly, otherwise one for each end of its range.
                facts = f"{fork.certain} {fork.possible} {loss.branch.hex()}\n"
                write_atomically(_beside(kept, FORK), facts.encode())
                bases = [rewound(*source, each) for each in sorted({fork.certain, fork.possible})]
            elif not (bases := self._legacy_bases(fork, loss)):
                # No stored tree covers the fork, not even one from an earlier release.
                return
            for base, suffix in zip(bases, (CERTAIN, BASE)[-len(bases) :], strict=True):
                temporary = self._temporary_path(".lost-base-new")
                write_database(temporary, base)
                temporary.rename(_beside(kept, suffix))
            times = [entry.mtime for entry in entries if entry.version > fork.certain]
            is_idle = len(bases) == 1 and _are_unchanged(loss.paths, bases[0], entries)
            _write_metadata(
                kept, replace(note, began_s=min(times, default=None), is_merged=is_idle)
            )
        except (OSError, StorageError) as error:
            log.warning(
                "cannot store the merge base of a kept tree: its changes may have to be merged "
                "by hand",
                path=str(kept),
                error=str(error),
            )

    def _source(
        self, fork: Fork, entries: Sequence[Entry], loss: Loss
    ) -> tuple[Iterable[Entry], Sequence[Undo]] | None:
        """Find a tree that can be rolled back to ``fork``, the version where a split brain began.

        Return its entries and its undo records, or None if there is no such tree. This node's own
        tree is tried first: ``entries`` is its content, and ``loss`` holds its undo records. The
        stored snapshots are tried next.
        """
        if _can_rewind_to(fork, _root_of(entries).version, loss.undos):
            return entries, loss.undos
        for version, owners in sorted(self._stored()):
            with suppress(FileNotFoundError, ProtocolError):
                era, undos = decode_undos(self._undo_path(version).read_bytes())
                # The snapshot is only an ancestor if its era is in the kept tree's lineage.
                if era in loss.eras and _can_rewind_to(fork, version, undos):
                    return read_database(self._path(version, owners)), undos
        return None

    def _legacy_bases(self, fork: Fork, loss: Loss) -> list[tuple[Entry, ...]]:
        """Return possible merge bases from the snapshots written by an older pmxcfs release.

        The result is the oldest and the newest snapshot, or the only one. It is empty if the lower
        bound of ``fork`` is not between their versions.

        Args:
            fork: the version at which this node's /etc/pve diverged from the cluster's.
            loss: names the nodes whose /etc/pve replaced this node's. Only snapshots stored for
                those nodes, or for nodes that were never in sync with this one, are considered.
        """
        # These snapshots have no undo records, so they cannot be rolled back to the fork itself.
        names = {_OTHERS, *map(str, loss.winners)}
        paths = {
            version: self._path(version, owners)
            for version, owners in self._stored()
            if owners & names and not self._undo_path(version).exists()
        }
        if not paths or not min(paths) <= fork.certain <= max(paths):
            return []
        return [read_database(paths[version]) for version in sorted({min(paths), max(paths)})]

    def _delete(self, names: set[str], versions: Collection[int]) -> None:
        """Record that the nodes in ``names`` no longer need the snapshots at these tree versions.

        A snapshot's file name lists the nodes that need it, so the file is renamed, or deleted if
        no node remains.
        """
        for version, owners in self._stored():
            if version in versions and owners <= names:
                self._remove(version, owners)
            elif version in versions and owners & names:
                self._path(version, owners).rename(self._path(version, owners - names))

    def _remove(self, version: int, owners: set[str]) -> None:
        self._path(version, owners).unlink()
        self._undo_path(version).unlink(missing_ok=True)

    def _temporary_path(self, suffix: str) -> Path:
        """Return a temporary database path, after removing the leftovers of a killed process."""
        temporary = _beside(self._database, suffix)
        remove_tree(temporary)
        return temporary

    def _undo_path(self, version: int) -> Path:
        return _beside(self._database, f".common-{version}.undo")

    def _stored(self) -> list[tuple[int, set[str]]]:
        """List the snapshot files as (tree version, ids of the absent nodes that need it).

        For example, ``config.db.common-812-2+3`` gives ``(812, {"2", "3"})``.
        """
        names = [
            path.name for path in self._database.parent.glob(f"{self._database.name}.common-*")
        ]
        found = (_STORED.fullmatch(name.rpartition(".common-")[2]) for name in names)
        return [(int(each[1]), set(each[2].split("+"))) for each in found if each is not None]

    def _path(self, version: int, names: set[str]) -> Path:
        return _beside(self._database, f".common-{version}-{'+'.join(sorted(names))}")


def _can_rewind_to(fork: Fork, version: int, undos: Sequence[Undo]) -> bool:
    """Whether ``undos`` can rewind a tree at ``version`` to where it diverged from another tree.

    That point may not be known exactly, so ``fork`` is a range of candidate versions. Every one of
    them must be reachable.
    """
    oldest = undos[0].version - 1 if undos else version
    return oldest <= fork.certain <= fork.possible <= version


def _are_unchanged(paths: Sequence[bytes], base: Iterable[Entry], kept: Iterable[Entry]) -> bool:
    """Whether the files at ``paths`` have the same content in the trees ``base`` and ``kept``.

    ``base`` is the merge base, and ``kept`` is this node's kept tree. Formatting is ignored in
    known file formats. Return false if there are no paths to compare.
    """
    before, after = Tree.from_entries(base), Tree.from_entries(kept)
    for path in paths:
        old, new = before.find(path), after.find(path)
        if old is None or new is None or old.type is not new.type:
            return False
        if not is_equivalent(path, new.data, old.data):
            return False
    # Without any paths, nothing was compared, so the trees may still differ.
    return bool(paths)


def _root_of(entries: Iterable[Entry]) -> Entry:
    return next(entry for entry in entries if entry.inode == ROOT_INODE)


def _write_metadata(kept: Path, note: KeptTreeMetadata) -> None:
    write_atomically(_beside(kept, NOTE), json.dumps(asdict(note)).encode() + b"\n")


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)
