"""Names the node, the person and the program behind a change."""

import time
from collections.abc import Mapping
from typing import Any

from pmxcfs.cli.output import moment, plural, printable
from pmxcfs.history.access_log import REQUEST_S_MAX, web_user
from pmxcfs.history.programs import Author


def change_line(change: Mapping[str, Any], number: int) -> str:
    """Return the line of a change that is given as in JSON, with its revision or tree version."""
    node = change["node"] or ("-" if change["node_id"] is None else f"id {change['node_id']}")
    names = printable(change["path"].encode())
    if change["target"] is not None:
        names += f" -> {printable(change['target'].encode())}"
    size = "" if change["size"] is None else f" ({plural(change['size'], 'byte')})"
    by_sync = " [sync]" if change["is_sync"] else ""
    author = author_of(change.get("person"), change.get("program"))
    return (
        f"{moment(change['time_s'])} {number:>8} {printable(node.encode()):<12} "
        f"{change['action']:<7} {names}{size}{by_sync}{f' by {author}' if author else ''}"
    )


def watched_line(change: Mapping[str, Any]) -> str:
    """Return the line of a change that has just been made; waits for the web server's log."""
    author = Author(change.get("program"), change.get("login"), change.get("user"))
    while author.is_web and not author.guess and time.time() < change["time_s"] + REQUEST_S_MAX + 1:
        time.sleep(0.1)
        author = author._replace(guess=web_user(change["time_s"]))
    return change_line({**change, "person": author.person}, change["tree_version"])


def author_of(person: str | None, program: str | None) -> str:
    """Return the person and the program behind a change, as far as both are known."""
    words = [printable(word.encode(errors="replace")) for word in (person, program) if word]
    return f"{words[0]} ({words[1]})" if len(words) > 1 else "".join(words)
