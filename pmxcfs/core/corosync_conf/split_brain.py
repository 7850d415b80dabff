"""Finds the quorum settings with which both sides of a network partition can be writable.

Source: votequorum(5).
"""

from collections.abc import Iterator

from pmxcfs.core.corosync_conf.parser import Configuration, ConfProblem

_EFFECT = "both sides of a network partition can be writable (split brain)"


def split_brain_risks(configuration: Configuration) -> list[ConfProblem]:
    """Return all such settings, including ``two_node`` where it is used as intended."""
    risks = [*split_brain_mistakes(configuration)]
    is_ignored = configuration.number("quorum.auto_tie_breaker")
    if len(configuration.hosts) == 2 and configuration.number("quorum.two_node") and not is_ignored:
        line = configuration.line("quorum.two_node")
        remedy = "delete this line, and add a QDevice"
        risks.append(ConfProblem(line, f"with two_node, {_EFFECT}", remedy))
    return risks


def split_brain_mistakes(configuration: Configuration) -> Iterator[ConfProblem]:
    """Yield those of the settings that corosync's manual does not provide for."""

    def number(key: str) -> int:
        return configuration.number(f"quorum.{key}")

    def problem(key: str, cause: str, remedy: str = "delete this line") -> ConfProblem:
        return ConfProblem(configuration.line(f"quorum.{key}"), f"{cause}, so {_EFFECT}", remedy)

    votes = sorted(host.votes for host in configuration.hosts)
    total = sum(votes) + configuration.device_votes
    # Corosync claims to ignore two_node in such a cluster, but applies it during a partition.
    if len(votes) > 2 and number("two_node"):
        yield problem("two_node", f"two_node is set in a cluster of {len(votes)} nodes")

    # It raises expected_votes to the votes that it has seen, but forgets that at a restart.
    if (expected := number("expected_votes")) and len(votes) > 1:
        needed = expected // 2 + 1
        if 2 * needed <= total and needed <= total - votes[-1]:
            yield problem(
                "expected_votes", f"expected_votes is {expected}, but there are {total} votes"
            )

    # The last nodes keep quorum, while the others can start again and form a majority.
    if number("last_man_standing") and not (number("wait_for_all") or number("two_node")):
        last_nodes = votes[: 1 if number("auto_tie_breaker") else 2]
        if total - sum(last_nodes) > total // 2:
            cause = "last_man_standing is set without wait_for_all"
            yield problem("last_man_standing", cause, "add `wait_for_all: 1`, or delete this line")
