"""Detects whether this node's tree has diverged from the one that replaces it, and where.

In a synchronisation, all members copy one tree. This module finds the *fork*: the last version that
the local tree shares with that tree. If the fork is the latest local version, this node has merely
missed changes. Otherwise the local tree is saved to a file for a three-way merge, whose base is the
tree at the fork.

The fork is computed from the version histories of both trees (``lineage.py``). If a history is
missing or incomplete, the fork is estimated from the version at which the other nodes left
(``Absences``). These records are stored around membership changes, not at every write. No clock
is involved.

Start reading at ``Past.note_copy``. For the overview, see ``pmxcfs/core/storage/kept/__init__.py``.

Without a lineage of the winner, the loser uses the last version that one of the winning nodes has
received: a later change of another node, or an ECHO, has confirmed it. For its own changes it uses
the last version that all of them have received. An entry that is the same in both trees proves that
they were the same until its version.

The tree is kept if a path that it has changed since then differs in the winning tree.
``config.db.past`` has the lineage and the version at which each node left. It is written when an
era begins or ends, before the changes that follow it (``kept/past_file.py``).

Source: docs/formats.md, "Lineage".
"""

import json
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import (
    DropCommonTrees,
    Effect,
    KeepTree,
    Loss,
    StoreCommonTree,
    StorePast,
)
from pmxcfs.core.tree.comparison import (
    Fork,
    contradicts,
    last_proven,
    lost_paths,
    rewound,
    undos_of,
)
from pmxcfs.core.tree.entry import Change, is_lock_path
from pmxcfs.core.tree.join_placeholder import is_placeholder
from pmxcfs.core.tree.paths import COROSYNC_CONF, is_merged
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.divergence.lineage import (
    OTHERS,
    RECENT_ERAS,
    Absences,
    Era,
    Lineage,
    decode_lineage,
    encode_lineage,
    fork_of,
    until,
)
from pmxcfs.daemon.replication.events import ChangesDropped

log = get_logger("dcdb")

UNDO_LOG_MAX: Final = 512
UNDO_LOG_BYTES_MAX: Final = 2 * 1024 * 1024
"""Limits of the undo log used to rebuild a merge base: operations, and bytes of old content."""

LOST_PATHS_LOGGED_MAX: Final = 20


@value(frozen=True, slots=True)
class _ForkEstimate:
    """Two estimates of the version range in which the local tree diverged from the leader's.

    Attributes:
        for_base: the most likely range, used to find the base for a three-way merge; None if there
            is no reliable guess.
        at_risk: a cautious range, which may start earlier. Any local change after its start may be
            missing from the leader's tree.
    """

    # The trees at both ends of this range are stored as candidates for the merge base.
    for_base: Fork | None
    at_risk: Fork


class Past:
    """Tracks the version history of this node's tree, to detect divergence from other trees.

    The history is a list of *eras*: periods between membership changes. This class also holds the
    versions at which other nodes left, and a short undo log.

    The methods are called in this cycle:

    1. ``end_era`` at a membership change.
    2. ``receive`` for each LINEAGE message of the following synchronisation.
    3. ``note_copy`` if the leader's tree replaces ours.
    4. ``note_agreement`` when the synchronisation is complete.
    5. ``begin_era`` at the first change after it, and ``note_change`` for every change.

    ``note_caught_up`` is called whenever another node proves that it has our tree.

    Args:
        record: the version history that an earlier process has persisted with a ``StorePast``
            effect; empty if there is none.
        unshared_since: the version of the first change that other nodes may lack; None if unknown.
            Only used if ``record`` is empty or unusable.

    Attributes:
        cluster_size: the number of nodes in the cluster's configuration; 0 while unknown.
    """

    def __init__(self, tree: Tree, record: bytes, unshared_since: int | None = None) -> None:
        self.lineage = lineage = Lineage(tree)
        self.cluster_size = 0
        left, self._has_met_all = _restore(record, lineage) or (None, False)
        if left is None:
            # No usable record. Assume that the other nodes have everything except the changes that
            # an earlier release recorded as unshared, or that ``pmxcfs -l`` made.
            shared = _last_clustered_version(tree) if unshared_since is None else unshared_since - 1
            left = {OTHERS: Fork(min(shared, lineage.version), lineage.version)}
        self.absences = Absences(left, lineage.version)
        # The undo log: version and changes of the latest operations, oldest first.
        self._undo_log: deque[tuple[int, Sequence[Change]]] = deque()
        self._undo_log_bytes = 0
        # The encoded lineages received in the current synchronisation.
        self._received_lineages: dict[NodeId, bytes] = {}
        # The in-sync nodes that are confirmed to have the local tree.
        self._caught_up: set[NodeId] = set()

    @property
    def unshared_since(self) -> int | None:
        """The tree version of the oldest change that may exist only on this node, or None."""
        shared = max(fork.certain for fork in self.absences.left.values())
        is_shared = self.absences.in_sync or self.cluster_size == 1
        return None if is_shared or shared >= self.lineage.version else shared + 1

    @property
    def _knows_all_nodes(self) -> bool:
        """Whether each configured node is in sync with this one, or was at some earlier time."""
        # The counted set lacks this node but includes the id ``OTHERS``, so the sizes compare.
        return len(self.absences.in_sync | self.absences.left.keys()) >= self.cluster_size > 0

    def has_met(self, node_id: NodeId) -> bool:
        """Whether a node was in sync with this one since the database was created or restored."""
        return self._has_met_all or node_id in self.absences.in_sync | self.absences.left.keys()

    def record(self) -> StorePast:
        """Return a request to store the tree's version history, so that it survives a restart."""
        self._has_met_all |= self._knows_all_nodes
        facts = {
            "has_met_all": self._has_met_all,
            "is_open": self.lineage.current is not None,
            "together": sorted(self.absences.in_sync),
            "left": [[node, at.certain, at.possible] for node, at in self.absences.left.items()],
        }
        return StorePast(json.dumps(facts).encode() + b"\n" + encode_lineage(self.lineage))

    def begin_era(self, agreement: bytes, tree: Tree, changes: Sequence[Change]) -> list[Effect]:
        """Start a new era: a period of the version history that lasts until the membership changes.

        Call this for the first operation that changes the tree after a synchronisation, before
        ``note_change``. ``changes`` is what the operation did, and ``tree`` is the result.
        ``agreement`` is the synchronisation's id.

        The returned effects store the history. If nodes have left since the previous change and are
        still absent, the effects also store a snapshot of the tree before the operation, as the
        base for a later merge.
        """
        version = self.lineage.version
        absences = self.absences
        name = self.lineage.begin(agreement)
        effects: list[Effect] = [self.record()]
        # Nodes that left at an older version were handled when an earlier era began.
        gone = {node for node, fork in absences.left.items() if fork.possible == version}
        gone -= absences.in_sync
        if self._knows_all_nodes:
            # Every configured node is known, so the placeholder OTHERS represents no node.
            gone.discard(OTHERS)
        # If the whole cluster is in sync, no node can diverge from this version.
        if gone and len(absences.in_sync) + 1 != self.cluster_size:
            entries = rewound(tree.entries(), undos_of([(version + 1, changes)]), version)
            effects.append(
                StoreCommonTree(frozenset(gone), entries, undos_of(self._undo_log), name)
            )
        return effects

    def note_change(self, changes: Sequence[Change], version: int) -> None:
        """Record an operation in the version history and undo log; ``version`` is the new one."""
        self.lineage.note(changes, version)
        undo_log = self._undo_log
        undo_log.append((version, changes))
        self._undo_log_bytes += _replaced_bytes(changes)
        while len(undo_log) > UNDO_LOG_MAX or self._undo_log_bytes > UNDO_LOG_BYTES_MAX:
            self._undo_log_bytes -= _replaced_bytes(undo_log.popleft()[1])

    def note_caught_up(self, node_id: NodeId) -> Sequence[Effect]:
        """Record that another node has the same tree as this one.

        Return a request to delete the snapshots that were stored for merging with that node.
        """
        if node_id in self._caught_up or node_id not in self.absences.in_sync:
            return ()
        self._caught_up.add(node_id)
        are_all = len(self._caught_up) + 1 >= self.cluster_size > 0
        if are_all:
            # The whole cluster has our tree, so no fork can lie in the old eras.
            del self.lineage.eras[:-RECENT_ERAS]
        return (DropCommonTrees(frozenset([node_id]), are_all),)

    def end_era(self, others: AbstractSet[NodeId] | None, *, saw_end: bool) -> list[Effect]:
        """Close the current segment of the version history, and return a request to store it.

        Call this when the membership has changed, or this node has left the group.

        Args:
            others: this node's peers after the change; empty if this node has left the group.
                Former peers that are not in this set are recorded as absent. Pass None at shutdown,
                to record no absences.
            saw_end: whether this node has applied all messages delivered so far.
        """
        if self.lineage.current is None and not self.absences.in_sync:
            # No change in this era and no node in sync: the stored record is still current.
            return []
        self.lineage.end(saw_end=saw_end)
        # At shutdown the others miss nothing: corosync keeps running, and delivers to them
        # everything that it delivered to us.
        if others is not None:
            self.absences.note_members(others, self.lineage.version)
            self._caught_up &= others
        return [self.record()]

    def receive(self, node_id: NodeId, lineage: bytes) -> None:
        """Remember the version history that another member sent, until the synchronisation ends."""
        self._received_lineages[node_id] = lineage

    def note_agreement(
        self, others: AbstractSet[NodeId], equal: AbstractSet[NodeId]
    ) -> list[Effect]:
        """Record a completed synchronisation, and return a request to store the version history.

        Also return requests to delete the snapshots that were stored for merging with ``equal``.

        Args:
            others: all other nodes in the group. Some may still be copying the tree.
            equal: the subset of ``others`` that had this tree already, and needed no copy.
        """
        self.lineage.merge_eras(self._received_eras_of(self.lineage))
        self._received_lineages.clear()
        self.absences.note_agreement(others)
        drops = [effect for node_id in sorted(equal) for effect in self.note_caught_up(node_id)]
        return [self.record(), *drops]

    def note_copy(
        self,
        ours: Tree,
        theirs: Tree,
        winners: frozenset[NodeId],
        me: NodeId,
        now_s: int,
        *,
        is_contained: bool = False,
    ) -> list[Effect]:
        """Check for divergence when the leader's tree (``theirs``) replaces the local one.

        If local changes would be lost, the local tree is saved for a later merge. ``winners`` are
        the nodes that already have the leader's tree. ``is_contained`` says that they have applied
        all messages that this node has, so that nothing is lost even if the trees differ.

        Returns:
            The effects to perform before the copy is committed.
        """
        # The winning tree's lineage. It has no eras if no winner has sent any (a C daemon).
        lineage = Lineage(theirs)
        lineage.merge_eras(self._received_eras_of(lineage))
        version = ours.root.version
        by_lineage, is_complete = fork_of(self.lineage.eras, lineage.eras, version)
        is_only_behind = by_lineage.certain == version
        if is_only_behind and contradicts(ours, theirs):
            # The trees disprove the lineages: a database was edited by hand, so they are useless.
            by_lineage = Fork(0, version)
            is_complete = False
        if is_complete:
            # The lineages cover both trees.
            fork = _narrowed(by_lineage, ours, theirs)
            estimate = _ForkEstimate(for_base=fork, at_risk=fork)
        else:
            # A lineage is missing or has a gap.
            estimate = self._estimate(ours, theirs, by_lineage, winners, me)
        at_risk = estimate.at_risk
        # A newcomer's placeholder tree has nothing to lose.
        lost = [] if is_contained or is_placeholder(ours) else lost_paths(ours, theirs, at_risk)
        # The stored record may still have an open era of a process that was killed. After another
        # crash, the copied changes would count as part of that era. So close it before the copy.
        effects: list[Effect] = [self.record()]
        if not all(map(is_lock_path, lost)):
            # Something other than a lock was lost. Even a temporary file matters to ``fsync``.
            effects.append(ChangesDropped())
        lost = [path for path in lost if _is_worth_keeping(path)]
        if lost:
            # Files that a merge would restore or report have diverged: save the local tree.
            log.warning(
                "this node's /etc/pve has diverged from the cluster's copy: the synchronisation "
                "will discard local changes",
                winners=sorted(winners),
                our_version=version,
                version=theirs.root.version,
                parted_at=at_risk.certain,
                entries=len(lost),
                paths=[path.decode(errors="replace") for path in lost[:LOST_PATHS_LOGGED_MAX]],
            )
            loss = self._loss(estimate, winners, theirs.root.version, tuple(lost))
            effects.append(KeepTree(tuple(ours.entries()), now_s, loss))
        # Adopt the winner's lineage. Our eras up to the fork are part of it too.
        lineage.merge_eras(until(self.lineage.eras, by_lineage.certain))
        self.lineage = lineage
        self.absences.note_copy(lineage.version)
        # The undo log belongs to the replaced tree.
        self._undo_log.clear()
        self._undo_log_bytes = 0
        return effects

    def _loss(
        self,
        estimate: _ForkEstimate,
        winners: frozenset[NodeId],
        winner_version: int,
        paths: tuple[bytes, ...],
    ) -> Loss:
        """Describe the local changes that copying the leader's tree discards, for a later merge.

        Args:
            estimate: where the two trees diverged.
            winners: the nodes that already have the leader's tree.
            winner_version: the version of that tree.
            paths: the paths whose local changes are discarded.
        """
        eras = self.lineage.eras
        undos = undos_of(self._undo_log)
        diverged_at = (estimate.for_base or estimate.at_risk).certain
        # Our first era after the fork identifies this side of the partition.
        branch = next((era.name for era in eras if era.ended_at > diverged_at), b"")
        names = frozenset(era.name for era in eras)
        return Loss(winners, winner_version, estimate.for_base, undos, names, paths, branch)

    def _estimate(
        self, ours: Tree, theirs: Tree, by_lineage: Fork, winners: frozenset[NodeId], me: NodeId
    ) -> _ForkEstimate:
        """Estimate where the local tree diverged from the leader's, if version history is missing.

        The estimate uses the content of both trees, and the versions at which other nodes left.

        Args:
            by_lineage: the version range computed from the incomplete histories alone.
            winners: the nodes that have the leader's tree.
            me: this node's id, to recognise the files that it wrote.
        """
        version = ours.root.version
        # The lower bound from hard evidence: the lineages, or an entry identical in both trees.
        proven = max(by_lineage.certain, last_proven(ours, theirs, by_lineage.possible))
        # The best guess: the winners still have what they had when they left. It is limited to the
        # range that the evidence allows; an upper bound outside that range is ignored.
        left = self.absences.fork_with(winners, version)
        certain = max(proven, min(left.certain, by_lineage.possible))
        is_consistent = certain <= left.possible <= by_lineage.possible
        likely = Fork(certain, left.possible if is_consistent else by_lineage.possible)
        # If we copied a tree while the winners were away, it may have changes that they never had.
        # So a merge base needs a lower bound that is proven, or that they were seen to have.
        is_seen = certain <= max(proven, self.absences.seen_with(winners))
        base = likely if is_seen and certain < version else None
        if by_lineage.possible < version or contradicts(ours, theirs):
            # Case 1: the lineages or the trees prove a divergence. Do not rely on the guess to find
            # lost changes: everything after the proven version may be lost.
            return _ForkEstimate(for_base=base, at_risk=Fork(proven, by_lineage.possible))
        # No divergence is proven. But a winner that had our changes may have dropped them by
        # copying the tree of one that did not, so also check from the lowest version of any winner.
        least = min(self.absences.fork_with({node}, version).certain for node in winners)
        at_risk = Fork(max(proven, least), likely.possible)
        if at_risk.certain < certain:
            for path in filter(_is_worth_keeping, lost_paths(ours, theirs, at_risk)):
                entry = ours.find(path)
                if entry is not None and entry.writer == me and entry.version <= certain:
                    # Case 2: this node wrote a file that some winner may have missed, and it
                    # differs in the winning tree. The write may have been dropped, or it may have
                    # been overwritten on purpose, so no merge base is reliable.
                    return _ForkEstimate(for_base=None, at_risk=at_risk)
        # Case 3: nothing contradicts the guess.
        return _ForkEstimate(for_base=base, at_risk=likely)

    def _received_eras_of(self, lineage: Lineage) -> Iterable[Era]:
        """Return what the other members have reported about one tree's version history.

        The tree is identified by the version and checksum in ``lineage``. The history segments
        (eras) from all members that have this tree are concatenated, so there may be duplicates.
        """
        eras: list[Era] = []
        for data in self._received_lineages.values():
            try:
                head, received = decode_lineage(data)
            except ProtocolError:
                continue
            # Skip the lineages of members with a different tree.
            if head == (lineage.version, lineage.fingerprint):
                eras += received
        return eras


def _narrowed(fork: Fork, ours: Tree, theirs: Tree) -> Fork:
    """Narrow the version range in which two trees diverged, using the entries they share.

    The lower bound is raised to the version of the newest entry that is identical in both trees.
    """
    if fork.certain >= fork.possible:  # the fork is already known exactly
        return fork
    return Fork(max(fork.certain, last_proven(ours, theirs, fork.possible)), fork.possible)


def _restore(record: bytes, lineage: Lineage) -> tuple[Mapping[NodeId, Fork], bool] | None:
    """Load the tree's version history into ``lineage``, from a record stored before a restart.

    Return ``(left, has_met_all)``, or None if the record is invalid or belongs to another tree.
    ``left`` maps each absent node to the range of tree versions at which it left. ``has_met_all``
    says whether every configured node has been in sync with this one.
    """
    text, _, data = record.partition(b"\n")
    version = lineage.version
    try:
        facts = json.loads(text)
        head, eras = decode_lineage(data)
        left = {
            node: Fork(min(certain, version), min(possible, version))
            for node, certain, possible in facts["left"]
        }
        # Nodes that were in sync when the process ended are assumed to have our whole tree.
        left |= dict.fromkeys(facts["together"], Fork(version, version))
        has_met_all = bool(facts["has_met_all"])
        record_version = head[0]
        is_ahead = facts["is_open"] and version > record_version
    except (ValueError, KeyError, TypeError, ProtocolError):
        return None
    is_behind = version < record_version
    if is_ahead or is_behind:
        # The record is still usable. The tree is ahead of it if the process died after making
        # changes (open era), and can be behind it after a power failure. Extend or truncate the
        # era that contains the tree's version, so that it ends there.
        eras = [era for era in eras if era.began_at < version]
        if eras and (is_ahead or eras[-1].ended_at >= version):
            last = eras.pop()
            if last.fingerprint_at(version) not in (None, lineage.fingerprint):
                # Same version, different content: the record belongs to another tree.
                return None
            known = last.until(version).fingerprints if version <= last.ended_at else ()
            eras.append(
                Era(last.name, last.began_at, version, False, known or (lineage.fingerprint,))
            )
    elif head != (version, lineage.fingerprint):
        # The tree was changed outside any recorded era, for example by another program.
        return None
    lineage.merge_eras(eras)
    return (left, has_met_all) if OTHERS in left else None


def _is_worth_keeping(path: bytes) -> bool:
    """Whether losing a change to this path justifies saving the diverged tree for a merge.

    Changes to locks and temporary files do not justify it.
    """
    return is_merged(path) or path == COROSYNC_CONF


def _last_clustered_version(tree: Tree) -> int:
    """Return the tree's version before any changes made in local mode (``pmxcfs -l``)."""
    # Changes made in local mode have the writer 0.
    if tree.root.writer:
        return tree.root.version
    return max((each.version for each in tree.entries() if each.writer), default=tree.root.version)


def _replaced_bytes(changes: Sequence[Change]) -> int:
    size_bytes = 0
    for change in changes:
        if change.before is not None:
            size_bytes += change.before.size
    return size_bytes
