"""Stores the files needed for a three-way merge after a split brain, beside the database.

A *kept tree* (``config.db.lost-DATE``) is a copy of this node's tree from before it was replaced.

A *common tree* is a snapshot from which a merge base can be built. ``config.db.common-812-2+3`` is
the last tree (version 812) that this node had before nodes 2 and 3 were separated from it.
``others`` in the name means nodes that it has never been in sync with. The absent nodes may have
missed the last changes, so ``config.db.common-812.undo`` holds undo records for those. A file is
deleted once its nodes have proved that they have a later tree.

When a synchronisation replaces this node's tree, the tree at the fork (the version at which the two
diverged) is stored as the merge base, ``config.db.lost-DATE-base``. If only a range of versions is
known, ``-certain`` is the tree at its lower bound. If no stored tree can be rewound to that
version, there is no base, and nothing is merged automatically. ``-fork`` holds both bounds and an
id for this side of the partition, and ``-note`` names the nodes whose tree won. Do not add keys to
the note: earlier releases ignore a note that has an unknown key.

See ``__init__.py`` for the overview.
"""

import json
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import takewhile
from pathlib import Path
from struct import Struct
from typing import Final

from pmxcfs.errors import ProtocolError, StorageError
from pmxcfs.ids import NodeId, value
from pmxcfs.log import get_logger
from pmxcfs.merge.divergence import Fork, Undo, rewound
from pmxcfs.merge.plan import is_equivalent
from pmxcfs.process.files import write_atomically
from pmxcfs.replication.events import Loss, StoreCommonTree
from pmxcfs.storage.database import read_database, write_database
from pmxcfs.tree.entry import ROOT_INODE, Entry, Inode
from pmxcfs.tree.index import tree_checksum
from pmxcfs.tree.operations import decode_update, encode_update
from pmxcfs.tree.tree import Tree

log = get_logger("database")

BASE: Final = "-base"
CERTAIN: Final = "-certain"
NOTE: Final = "-note"
FORK: Final = "-fork"
_COMMON_TEMPORARY: Final = ".common-new"
_OTHERS: Final = "others"
_STORED: Final = re.compile(r"([0-9]+)-([0-9a-z+]+)")
_UNDO: Final = Struct("<QQI")
_ERA_BYTES: Final = 8

PER_NODE_MAX: Final = 3
"""The maximum number of snapshots for a node that keeps leaving: the oldest and the newest."""


@value(frozen=True, slots=True)
class KeptTreeMetadata:
    """The metadata of a saved tree (``config.db.lost-DATE``), stored in its ``-note`` file.

    It says why the tree was saved, and whether it has been merged.

    Attributes:
        checksum: the tree's checksum, which is the same on all nodes that kept that tree.
        began_s: the time of its first change after it diverged from the winning tree; None if that
            is unknown.
        ended_s: the time of its last change.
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
        """Whether the saved tree may have changes that the cluster lacks."""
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
    """Record that a ``config.db.lost-DATE`` file holds a diverged tree that needs a merge."""
    tree, winners = Tree.from_entries(entries), tuple(sorted(loss.winners))
    checksum = tree_checksum(tree).hex()
    _write_metadata(
        kept, KeptTreeMetadata(checksum, None, tree.root.mtime, winners, loss.winner_version)
    )


def mark_rescued(kept: Path, ended_s: int) -> None:
    """Record that a ``config.db.lost-DATE`` file was saved because the database had failed."""
    _write_metadata(kept, KeptTreeMetadata("", None, ended_s, (), 0, is_rescued=True))


def bases_of(kept: Path) -> list[Path]:
    """Return the merge base files of a saved tree (``config.db.lost-DATE``), the newer first.

    Usually there is one, ``-base``. If the version at which the trees diverged is only known as a
    range, ``-base`` is the tree at its end and ``-certain`` the tree at its start. ``-base`` is
    written last, so the result is empty if that file is missing.
    """
    paths = (_beside(kept, suffix) for suffix in (BASE, CERTAIN))
    return list(takewhile(Path.exists, paths))


def branch_of(kept: Path) -> str | None:
    """Return an id for the side of the network partition on which a saved tree was changed.

    All ``config.db.lost-DATE`` files from the same side have the same id. None if it is unknown.
    """
    with suppress(OSError, IndexError):
        return f"branch={_beside(kept, FORK).read_text(errors='replace').split()[2]}"
    return None


def has_older_base(kept: Path) -> bool:
    """Whether the merge base of a ``config.db.lost-DATE`` file was written by an earlier release.

    Such a base may be older than the version at which the trees really diverged.
    """
    return _beside(kept, BASE).exists() and not _beside(kept, FORK).exists()


def mark_merged(kept: Path, note: KeptTreeMetadata | None) -> None:
    """Record that a saved tree (``config.db.lost-DATE``) was merged, or is no longer needed."""
    _write_metadata(kept, replace(note or KeptTreeMetadata("", None, 0, (), 0), is_merged=True))


def remove_tree(path: Path) -> None:
    """Delete a ``config.db.lost-DATE`` file or a temporary database, with its companion files."""
    for suffix in ("", "-wal", "-shm", "-journal", BASE, CERTAIN, FORK, NOTE):
        _beside(path, suffix).unlink(missing_ok=True)


class CommonTreeFiles:
    """Manages *common trees*: snapshots taken when nodes left, used to build merge bases.

    The files are in the database's directory. All methods block on disk I/O, and never raise.
    """

    def __init__(self, database: Path) -> None:
        self._database = database

    def store(self, common: StoreCommonTree) -> None:
        """Store a snapshot of the tree, as a future merge base with the nodes that have left.

        Earlier snapshots for the same nodes are retained, up to ``PER_NODE_MAX`` for each node.
        """
        names = {str(node_id) if node_id else _OTHERS for node_id in common.nodes}
        version = _root_of(common.entries).version
        try:
            for stored, owners in self._stored():
                if stored >= version:  # that snapshot has changes that this node no longer has
                    self._remove(stored, owners)
            temporary = self._temporary_path(_COMMON_TEMPORARY)
            write_database(temporary, common.entries)
            write_atomically(self._undo_path(version), _encode_undos(common.era, common.undos))
            temporary.rename(self._path(version, names))
            for name in names:
                versions = sorted(stored for stored, owners in self._stored() if name in owners)
                self._delete({name}, versions[1 : 1 - PER_NODE_MAX])
        except (OSError, StorageError) as error:
            log.warning(
                "cannot store a merge base (a snapshot of /etc/pve) for the nodes that have "
                "left: if both sides make changes, these may have to be merged by hand",
                error=str(error),
            )

    def drop(self, nodes: Iterable[NodeId], *, are_all: bool) -> None:
        """Delete the snapshots that were only stored for ``nodes``, which are in sync again.

        If ``are_all`` is true, delete the snapshots for all nodes.
        """
        with suppress(OSError):
            stored = self._stored()
            everybody = {name for _, owners in stored for name in owners}
            names = everybody if are_all else {str(node_id) for node_id in nodes}
            self._delete(names, [version for version, _ in stored])
            self._temporary_path(_COMMON_TEMPORARY)

    def complete(self, kept: Path, entries: Sequence[Entry], loss: Loss) -> None:
        """Store the merge base (common ancestor) for a saved tree, ``config.db.lost-DATE``.

        If the saved tree equals that base, there is nothing to merge, so it is marked as merged.
        """
        fork, note = loss.fork, read_metadata(kept)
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
                "cannot store the merge base for the saved copy of this node's /etc/pve: the "
                "changes in that copy may have to be merged by hand",
                path=str(kept),
                error=str(error),
            )

    def _source(
        self, fork: Fork, entries: Sequence[Entry], loss: Loss
    ) -> tuple[Iterable[Entry], Sequence[Undo]] | None:
        """Return a tree and the undo records that rewind it to where the two sides diverged.

        The tree is either ``entries``, this node's diverged tree, or a stored snapshot. Return None
        if neither can be rewound that far.
        """
        if _can_rewind_to(fork, _root_of(entries).version, loss.undos):
            return entries, loss.undos
        for version, owners in sorted(self._stored()):
            with suppress(FileNotFoundError, ProtocolError):
                era, undos = _decode_undos(self._undo_path(version).read_bytes())
                # The snapshot is only an ancestor if its era is in the kept tree's lineage.
                if era in loss.eras and _can_rewind_to(fork, version, undos):
                    return read_database(self._path(version, owners)), undos
        return None

    def _legacy_bases(self, fork: Fork, loss: Loss) -> list[tuple[Entry, ...]]:
        """Return merge base candidates from the snapshots stored by an earlier release.

        These snapshots have no undo records, so they cannot be rewound. Take the oldest and the
        newest snapshot stored for the nodes whose tree replaced ours. Return them if the trees
        diverged between those two versions, and nothing otherwise.
        """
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
        """Return the tree version of each snapshot file, and the nodes for which it was stored."""
        names = [
            path.name for path in self._database.parent.glob(f"{self._database.name}.common-*")
        ]
        found = (_STORED.fullmatch(name.rpartition(".common-")[2]) for name in names)
        return [(int(each[1]), set(each[2].split("+"))) for each in found if each is not None]

    def _path(self, version: int, names: set[str]) -> Path:
        return _beside(self._database, f".common-{version}-{'+'.join(sorted(names))}")


def _can_rewind_to(fork: Fork, version: int, undos: Sequence[Undo]) -> bool:
    """Whether ``undos`` can rewind a tree at ``version`` to where it diverged from another tree.

    ``fork`` gives that point as a range of versions, all of which must be reachable.
    """
    oldest = undos[0].version - 1 if undos else version
    return oldest <= fork.certain <= fork.possible <= version


def _are_unchanged(paths: Sequence[bytes], base: Iterable[Entry], kept: Iterable[Entry]) -> bool:
    """Whether each path has equivalent content in both trees; false if ``paths`` is empty."""
    before, after = Tree.from_entries(base), Tree.from_entries(kept)
    for path in paths:
        old, new = before.find(path), after.find(path)
        if old is None or new is None or old.type is not new.type:
            return False
        if not is_equivalent(path, new.data, old.data):
            return False
    return bool(paths)


def _root_of(entries: Iterable[Entry]) -> Entry:
    return next(entry for entry in entries if entry.inode == ROOT_INODE)


def _encode_undos(era: bytes, undos: Iterable[Undo]) -> bytes:
    """Encode the content of an ``.undo`` file.

    The file begins with ``era``, an 8-byte id of the period between two synchronisations. Each undo
    record follows, as version, inode, length and entry.
    """
    parts = [era]
    for undo in undos:
        before = b"" if undo.before is None else encode_update(undo.before)
        parts += [_UNDO.pack(undo.version, undo.inode, len(before)), before]
    return b"".join(parts)


def _decode_undos(data: bytes) -> tuple[bytes, list[Undo]]:
    """Decode the result of ``_encode_undos``; raise ProtocolError if the bytes are damaged."""
    place, undos = _ERA_BYTES, []
    while place < len(data):
        if place + _UNDO.size > len(data):
            raise ProtocolError("the last undo record is truncated")
        version, inode, size_bytes = _UNDO.unpack_from(data, place)
        place += _UNDO.size + size_bytes
        before = decode_update(data[place - size_bytes : place]) if size_bytes else None
        undos.append(Undo(version, Inode(inode), before))
    return data[:_ERA_BYTES], undos


def _write_metadata(kept: Path, note: KeptTreeMetadata) -> None:
    write_atomically(_beside(kept, NOTE), json.dumps(asdict(note)).encode() + b"\n")


def _beside(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)
