"""Checks consistency under a lock: each holder sees the changes of the previous holder.

Each read and each change of a ``Turns`` client is recorded with a digest of the whole folder.
Source: docs/guarantees.md, "Consistency under a lock".
"""

from operator import attrgetter

from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Call, Facts, Finding, grouped


def turns(facts: Facts, finding: Finding) -> None:
    """The holder of a lock sees the previous holder's changes, and no path is stale.

    "No path is stale" means that no call fails with ESTALE. A read is not checked if the last
    change before it failed or may be lost. It is also not checked if the reader's or the writer's
    node runs the C daemon or an earlier release, which do not give this guarantee.
    """
    losses = LossRules(facts)

    def counts(call: Call) -> bool:
        return call.is_ok and losses.is_promised(call) and _is_ours(facts, call)

    for call in facts.named("turn-look", "turn-change", "turn-peek"):
        if call.errno == "ESTALE" and _is_ours(facts, call):
            finding.violated_by(call, f"{call.client} got ESTALE in {call.path}")
    for calls in grouped(facts.named("turn-look", "turn-change"), attrgetter("path")).values():
        changes = [call for call in calls if call.name == "turn-change"]
        for look in (call for call in calls if call.name == "turn-look" and call.is_ok):
            before = [change for change in changes if change.began_s <= look.ended_s]
            if not before:
                continue
            last = before[-1]
            is_settled = all(change.ended_s < last.began_s for change in before[:-1])
            if not (is_settled and last.ended_s < look.began_s and counts(last) and counts(look)):
                finding.excused += 1
                continue
            finding.examined += 1
            if look.value != last.value:
                words = f"{look.client} did not see the changes of {last.client} in {look.path}"
                finding.violated_by(look, words)


def _is_ours(facts: Facts, call: Call) -> bool:
    """Whether a call's node ran this release of the daemon, with or without an injected bug."""
    is_replaced = any(
        span.kind == "other_binary" and span.hits(call.node) and span.began_s <= call.ended_s
        for span in facts.spans
    )
    is_other = facts.run.binaries.get(call.node) and " --plant " not in facts.run.command
    return not is_replaced and not is_other
