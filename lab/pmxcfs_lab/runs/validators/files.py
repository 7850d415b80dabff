"""Checks that a test run lost no file writes, and that reads never went back to older content.

It also checks that `pmxcfs-ctl merge` restores the writes of all sides after a split brain.

Each test file is written by only one client, which numbers its writes.
"""

import hashlib
from collections import deque
from collections.abc import Iterator, Sequence
from operator import attrgetter

from pmxcfs_lab.runs import text
from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Call, Finding, Recording, digests, grouped
from pmxcfs_lab.runs.run_statistics import format_elapsed


def survival(recording: Recording, finding: Finding) -> None:
    """An acknowledged change is never lost, unless it is in a kept tree that all nodes report.

    A node keeps its tree when a synchronisation replaces its files. `LossRules` decides for
    each write whether it must stay in the cluster, must at least be kept, or may be lost.
    For each file, the newest write with each of the two guarantees is checked. Finding the content
    of a later write also counts as success.

    docs/guarantees.md has the exceptions.
    """
    durability = LossRules(recording)
    syncs = grouped(recording.calls_named("fsync"), attrgetter("client"))
    trees = {name: digests(node.tree) for name, node in recording.final.nodes.items()}

    def is_synced(call: Call) -> bool:
        """Whether the client followed the write `call` with a successful fsync that covers it.

        An fsync does not count if a fault may already have discarded the write before the fsync
        ended.
        """
        # Only the first fsync after a loss reports the loss, so a later success proves nothing.
        dropped_s = durability.earliest_loss_s(call)
        return any(
            sync.is_ok and call.ended_s <= sync.began_s and sync.ended_s <= dropped_s
            for sync in syncs.get(call.client, ())
        )

    def must_stay(call: Call) -> bool:
        if durability.is_in_local_mode(call) or durability.may_lose_to_a_stale_tree(call):
            return False
        return durability.must_survive(call) or is_synced(call)

    def may_not_vanish(call: Call) -> bool:
        return not durability.may_vanish(call, is_synced=is_synced(call))

    reported = [
        files
        for name, node in recording.final.nodes.items()
        if all(
            each.unmerged is None or name in each.unmerged
            for each in recording.final.nodes.values()
        )
        for files in node.kept.values()
    ]
    for path, updates in grouped(recording.calls_named("update"), attrgetter("path")).items():
        if any(call.is_ok for call in updates):
            finding.examined += 1
        for is_owed, kept in ((must_stay, []), (may_not_vanish, reported)):
            owed = [number for number, call in enumerate(updates) if call.is_ok and is_owed(call)]
            legal = {_digest(call) for call in updates[owed[-1] :]} if owed else set()
            lost = [name for name, tree in trees.items() if tree.get(path) not in legal]
            if owed and lost and not any(files.get(path) in legal for files in kept):
                last = updates[owed[-1]]
                how = "fsynced" if is_synced(last) else "acknowledged"
                there = "other content" if trees[lost[0]].get(path) else "nothing"
                where = f"after the run there is {there} at that path on {', '.join(lost)}"
                words = [
                    f"A saved change was lost: {_described(last)} to /etc/pve/{path} was {how}, "
                    f"but {where}",
                    *_kept_copies(recording, last),
                ]
                stalled_s = _stall_that_hides(recording, lost)
                finding.violated_by(last, "; ".join(words), stalled_s=stalled_s)
                break
        else:
            if _is_missing(updates, [tree.get(path) for tree in trees.values()]):
                finding.excused += 1


def _is_missing(updates: Sequence[Call], found: Sequence[str | None]) -> bool:
    """Whether any node ended the run with outdated or wrong content in a file.

    `updates` are all writes to the file, oldest first. `found` holds the file's final digest on
    each node. The content is correct if it comes from the last acknowledged write or any later one.
    """
    done = [number for number, call in enumerate(updates) if call.is_ok]
    return bool(done) and not {_digest(call) for call in updates[done[-1] :]}.issuperset(found)


def merging(recording: Recording, finding: Finding) -> None:
    """After a merge, every change acknowledged on any side of a partition is present."""
    # The merge is `pmxcfs-ctl merge`, which runs when a forced_quorum fault is healed.
    if not any(span.kind == "forced_quorum" for span in recording.spans):
        return
    trees = {name: digests(node.tree) for name, node in recording.final.nodes.items()}
    for path, updates in grouped(recording.calls_named("update"), attrgetter("path")).items():
        done = [number for number, call in enumerate(updates) if call.is_ok]
        if not done:
            continue
        finding.examined += 1
        last = updates[done[-1]]
        legal = {_digest(call) for call in updates[done[-1] :]}
        lost = [name for name, tree in trees.items() if tree.get(path) not in legal]
        if lost:
            there = "other content" if trees[lost[0]].get(path) else "nothing"
            words = (
                f"The merge lost a change: {_described(last)} to /etc/pve/{path} "
                "was acknowledged, "
                f"but after the run there is {there} at that path on {lost[0]}"
            )
            words = "; ".join([words, *_kept_copies(recording, last)])
            finding.violated_by(last, words, stalled_s=_stall_that_hides(recording, lost))


def _stall_that_hides(recording: Recording, lacking: Sequence[str]) -> float:
    """Return the stalled time if the nodes that lack a change may only be late, or else 0.

    The change is lost if a node that is in sync lacks it, or if all nodes were read and lack it.
    """
    final = recording.final
    are_all_read = all(node.tree for node in final.nodes.values())
    is_nowhere = are_all_read and len(lacking) == len(final.nodes)
    return final.stalled_s if set(lacking) <= set(final.late) and not is_nowhere else 0.0


def _described(write: Call) -> str:
    return f"the write of {write.node} at {format_elapsed(write.began_s)}"


def _digest(call: Call) -> str:
    return hashlib.sha256(text.content(call.value)).hexdigest()


def _kept_copies(recording: Recording, call: Call) -> Iterator[str]:
    """Describe where a write that is missing from /etc/pve can still be found.

    A node keeps its tree when a synchronisation replaces its files. Yield one message for
    each kept tree that contains the write `call`.
    """
    for name, node in recording.final.nodes.items():
        for tree, files in node.kept.items():
            if files.get(call.path) == _digest(call):
                ends = recording.final.nodes.items()
                silent = [other for other, end in ends if name not in (end.unmerged or ())]
                but = f", but {', '.join(silent)} does not report that tree" if silent else ""
                yield f"{name} has that write in the kept tree {tree}{but}"


def monotony(recording: Recording, finding: Finding) -> None:
    """A read is never older than the client's previous read, or its node's acknowledged writes.

    A read must be at least as new as the client's previous read of that file. It must also be at
    least as new as the last write acknowledged on the client's node. Writes that a fault may have
    discarded are exempt, and so are nodes that lost power.

    A read must not return partial content either. The exception is an unacknowledged write whose
    node is being partitioned, since only a part of it may have reached the other nodes.

    The C daemon first hides a file that is replaced while it is open, and caches sizes. So a
    missing or partial file is tolerated if the reader's or the writer's node runs it.
    """
    durability = LossRules(recording)
    updates = recording.calls_named("update")
    writes = {(call.path, call.value): call for call in updates}
    answered = deque(sorted((call for call in updates if call.is_ok), key=attrgetter("ended_s")))
    shown: dict[tuple[str, str], Call] = {}  # the latest call, by (client or node, path)

    def may_be_reverted(read: Call, floor: Call) -> bool:
        write = writes.get((read.path, floor.value))
        return (
            write is None
            or not write.is_ok
            or not durability.must_survive(write)
            or durability.reverts_between(read.node, floor.ended_s, read.ended_s)
        )

    def is_uncertain(read: Call) -> bool:
        """Whether a read is allowed to return a partly written file.

        Updating a file takes several corosync messages, and a partition can interrupt them. So a
        partial file is allowed if its latest update was still unacknowledged, and the writer's node
        may have been cut off from the majority.
        """
        begun = [call for call in updates if call.path == read.path]
        last = next((call for call in reversed(begun) if call.began_s <= read.ended_s), None)
        return (
            last is not None
            and not (last.is_ok and last.ended_s < read.began_s)
            and not durability.has_majority(last)
        )

    def is_due_to_c(read: Call) -> bool:
        nodes = {read.node, *(call.node for call in updates if call.path == read.path)}
        return (_is_torn(read) or read.value == text.ABSENT) and bool(nodes & durability.c_daemons)

    def violation_of(read: Call) -> str | None:
        write = writes.get((read.path, read.value))
        if _is_torn(read):
            return None if is_uncertain(read) else "content which is incomplete"
        if write is None and read.value != text.ABSENT:
            return "content which no client wrote"
        if write is not None and write.began_s > read.ended_s:
            return f"the content of {_described(write)} before it was written"
        for who in (read.client, read.node):
            floor = shown.get((who, read.path), read)
            if _rank(read) < _rank(floor) and not may_be_reverted(read, floor):
                found = f"outdated content, from {_described(write)}" if write else "no such file"
                newer = _described(writes[read.path, floor.value])
                return f"{found}, after it had already seen {newer}"
        return None

    for read in recording.calls_named("read"):
        while answered and answered[0].ended_s <= read.began_s:
            update = answered.popleft()
            shown[update.node, update.path] = update
        if read.is_ok:
            finding.examined += 1
            words = violation_of(read)
            if words is not None and is_due_to_c(read):
                finding.excused += 1
            elif words is not None:
                finding.violated_by(read, f"{read.node} read /etc/pve/{read.path} and got {words}")
            if not _is_torn(read):
                shown[read.client, read.path] = read


def _is_torn(read: Call) -> bool:
    return read.value.startswith(text.TORN)


def _rank(call: Call) -> int:
    return -1 if call.value == text.ABSENT else text.number(call.value)
