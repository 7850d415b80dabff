"""Words who made a change, and when."""

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import format_time, printable


def format_author(person: str | None, program: str | None) -> str:
    """Format the user and the program that made a change, omitting unknown parts."""
    words = [printable(word.encode(errors="replace")) for word in (person, program) if word]
    return f"{words[0]} ({words[1]})" if len(words) > 1 else "".join(words)


def by_author(revision: Revision) -> str:
    """Return the node and the author of a change, as in "by node1 ann (vim)"."""
    who = format_author(revision.author.person, revision.author.program)
    words = " ".join(filter(None, (printable((revision.node or "").encode()), who)))
    return f"by {words}" if words else ""


def other_node(revision: Revision) -> str:
    """Name the node whose history may contain a change that this node has missed."""
    node = revision.node
    return "another node" if node is None or node == host_name() else printable(node.encode())


def gap_period(gap: Revision) -> str:
    """Return the period in which a change that was found after a gap may have been made."""
    since = f"from {format_time(gap.since_ms / 1000)} " if gap.since_ms else ""
    return f"{since}until {format_time(gap.time_ms / 1000)}"
