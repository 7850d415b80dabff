"""Decides the verdict of a run from its findings, and explains an inconclusive one.

A finding is a `Violation`. It is inconclusive if it is a missed deadline that a stall of the host
can explain. The validators for data, such as `holders`, never excuse anything because of a stall.
"""

from collections.abc import Collection, Iterator

from pmxcfs_lab.runs.host_stalls import Stalls
from pmxcfs_lab.runs.run_format import Verdict, Violation
from pmxcfs_lab.runs.validators.availability import RENEWED_WITHIN_S

HOST = "host"
PLANT = "plant"
"""The validator names for a long freeze, and for a planted bug that was not detected."""

ADVICE = (
    "The run has neither passed nor found a violation. "
    "Repeat it when the host is less busy, or with fewer nodes."
)


def verdict_of(findings: Collection[Violation]) -> Verdict:
    """Return the verdict. One violation outweighs any number of inconclusive findings."""
    if any(not finding.is_inconclusive for finding in findings):
        return "violated"
    return "inconclusive" if findings else "ok"


def long_freezes(stalls: Stalls, end_s: float) -> Iterator[Violation]:
    """Yield a finding for each freeze before `end_s` that is longer than the shortest deadline.

    No node can have met that deadline, even if the new ring after the freeze excuses them all.
    """
    for freeze in stalls.freezes:
        if freeze.stalled_s > RENEWED_WITHIN_S and freeze.began_s < end_s:
            text = f"The lab did not run for {freeze.stalled_s:.1f} s, so that time was not tested"
            yield Violation(HOST, max(0.0, freeze.began_s), text, stalled_s=freeze.stalled_s)


def undetected_plant(
    planted: str, findings: Collection[Violation], stalls: Stalls, end_s: float
) -> Iterator[Violation]:
    """Yield a finding unless the invariant `planted` is violated. Inconclusive is not enough."""
    own = [finding for finding in findings if finding.validator == planted]
    if verdict_of(own) == "violated":
        return
    if own:
        text = f'The planted bug was not confirmed: the check "{planted}" was inconclusive.'
        stalled_s = max(finding.stalled_s for finding in own)
    else:
        text = f'The planted bug was not detected: the check "{planted}" found nothing.'
        stalled_s = stalls.dominating_s(0.0, end_s)
    yield Violation(PLANT, end_s, text, stalled_s=stalled_s)


def describe_stalls(stalls: Stalls, duration_s: float) -> str | None:
    """Return a sentence about the stalls of a run, or None if they sum to less than a second."""
    if stalls.measured_s < 1:
        return None
    measured_for_s = max(duration_s, stalls.all[-1].ended_s)  # the nodes are stopped after the run
    text = f"The host stalled the lab for {stalls.measured_s:.1f} s of {measured_for_s:.0f} s"
    if stalls.freezes:
        return f"{text}; the longest freeze lasted {stalls.longest_freeze_s:.1f} s."
    return f"{text}, in delays of less than a second."


def finding_line(finding: Violation) -> str:
    """Return a finding with its time, node and invariant."""
    label = f"{finding.validator} (inconclusive)" if finding.is_inconclusive else finding.validator
    return f"{finding.t:8.2f} s {finding.node or 'all'} {label}: {describe_finding(finding)}"


def describe_finding(finding: Violation) -> str:
    """Return the text of a finding, with the stalled time if that can explain it."""
    if not finding.is_inconclusive or finding.validator == HOST:
        return finding.text
    return f"{finding.text.removesuffix('.')} (host stalls account for {finding.stalled_s:.1f} s)"
