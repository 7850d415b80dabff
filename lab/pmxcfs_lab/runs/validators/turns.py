"""Checks consistency under a lock: each holder sees the changes of the previous holder.

Test clients take turns to lock, read and change a shared folder. They record a digest of that
folder's content with each read and each change. This module compares those digests.

Source: docs/guarantees.md, "Consistency under a lock".
"""

from operator import attrgetter

from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Call, Finding, Recording, grouped


def turns(recording: Recording, finding: Finding) -> None:
    """The holder of a lock sees the previous holder's changes, and no call fails with ESTALE.

    A read is not checked if the last change before it failed or may be lost. It is also not checked
    if the reader's or the writer's node runs the C daemon or an earlier release, which do not give
    this guarantee.
    """
    losses = LossRules(recording)

    def is_guaranteed(call: Call) -> bool:
        return call.is_ok and losses.must_survive(call) and _runs_this_release(recording, call)

    for call in recording.calls_named("turn-look", "turn-change", "turn-peek"):
        if call.errno == "ESTALE" and _runs_this_release(recording, call):
            finding.violated_by(
                call, f"{call.node} got ESTALE (stale file handle) in /etc/pve/{call.path}"
            )
    for calls in grouped(
        recording.calls_named("turn-look", "turn-change"), attrgetter("path")
    ).values():
        changes = [call for call in calls if call.name == "turn-change"]
        for look in (call for call in calls if call.name == "turn-look" and call.is_ok):
            before = [change for change in changes if change.began_s <= look.ended_s]
            if not before:
                continue
            last = before[-1]
            is_settled = all(change.ended_s < last.began_s for change in before[:-1])
            if not (
                is_settled
                and last.ended_s < look.began_s
                and is_guaranteed(last)
                and is_guaranteed(look)
            ):
                finding.excused += 1
                continue
            finding.examined += 1
            if look.value != last.value:
                words = (
                    f"The client {look.client} held the lock of /etc/pve/{look.path}, but "
                    f"did not see the changes of {last.client}, which held it before"
                )
                finding.violated_by(look, words)


def _runs_this_release(recording: Recording, call: Call) -> bool:
    """Whether the pmxcfs under test served the client request `call`.

    The result is False if the client's node was given another executable, such as the C daemon or
    an older release. It stays False after an `other_binary` fault on that node has been healed.
    """
    is_replaced = any(
        span.kind == "other_binary" and span.affects(call.node) and span.began_s <= call.ended_s
        for span in recording.spans
    )
    # With --plant, the custom binary is the pmxcfs under test plus a deliberate bug.
    is_other = recording.run.binaries.get(call.node) and " --plant " not in recording.run.command
    return not is_replaced and not is_other
