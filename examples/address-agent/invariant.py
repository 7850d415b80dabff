"""What must hold on every node that has quorum, whatever has happened."""

from collections import Counter
from pathlib import Path

from pmxcfs_lab import Lab

AGENT = Path(__file__).with_name("agent.py")


def leases_are_kept(lab: Lab, node: str) -> None:
    """No address or name is leased twice, and no promised lease is lost."""
    promised = lab.exec(node, "cat", "/run/promised-leases").stdout.decode().splitlines()
    answer = lab.exec(node, AGENT, "list")
    if not answer:  # the agent has been killed. The check "agent-answers" fails if it stays down
        return
    leases = answer.stdout.decode().splitlines()
    twice = [word for word, count in Counter(" ".join(leases).split()).items() if count > 1]
    assert not twice, f"leased twice: {twice[0]}"
    lost = sorted(set(promised) - set(leases))
    assert not lost, f"lost: {lost[0]}"
