"""Lists single revisions with their sizes: for ``history --revisions``, its JSON, and ``watch``."""

import json
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.access_log import REQUEST_S_MAX, web_user
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import UNKNOWN_DIGEST, History, Revision
from pmxcfs.core.options import host_name
from pmxcfs.core.pve.secrets import has_secret
from pmxcfs.core.terminal.output import (
    format_time,
    join_words,
    notes,
    plural,
    printable,
    shows_secrets,
)
from pmxcfs.core.tree.paths import is_recorded
from pmxcfs.tools.timeline.authors import format_author
from pmxcfs.tools.timeline.names import Name, recorded_paths
from pmxcfs.tools.timeline.past import Past
from pmxcfs.tools.timeline.recorded import EMPTY, is_replaced_by


def print_revisions(
    past: Past, names: Sequence[Name], since_ms: int, count: int, *, as_json: bool
) -> None:
    """Print the last ``count`` revisions at these paths. An entry has those of its file."""
    history = past.history
    if history is None:
        raise CommandError(
            f"{next(iter(past.problems), 'this node has no history')}, so there are no revisions. "
            "To list the changes between its backups, add --by-key"
        )
    scopes = [path for name in names for path in recorded_paths(name, history)]
    limit = 2 * count if scopes == [b""] else -1
    found = (row for scope in scopes for row in history.revisions(scope, limit, since_ms))
    rows = [row for row in sorted({x.number: x for x in found}.values()) if row.time_ms >= since_ms]
    if scopes != [b""] and not any(row.path for row in rows):
        reason = (
            "" if is_recorded(names[0].scope) else " Locks and HA status files are never recorded."
        )
        notes.print(f"No matching changes are recorded on this node for {names[0]}.{reason}")
        return
    hidden = {one.number for one, later in pairwise(rows) if is_replaced_by(one, later)}
    rows = [row for row in rows if as_json or row.number not in hidden][-count:]
    if as_json and not shows_secrets.get():
        rows = [_without_secret_digests(row, history) for row in rows]
    for row in rows:
        sys.stdout.write(f"{json.dumps(_to_json(row)) if as_json else _revision_line(row)}\n")
    sys.stdout.flush()
    if as_json:
        return
    notes.print(
        f"These revision numbers are only valid on {host_name()}."
        if rows
        else "No matching changes are recorded on this node."
    )
    note_unknown_authors(rows)


def note_unknown_authors(rows: Iterable[Revision]) -> None:
    """Name the other nodes that may know the authors which these revisions lack."""
    unnamed = {row.node for row in rows if row.node and row.author.program is None}
    if others := sorted(printable(node.encode()) for node in unnamed - {host_name()}):
        notes.print(
            "Some changes are listed without an author. To see who made them, run this command "
            f"on {join_words(others)}. A node does not learn the authors of changes made while it "
            "was offline, or by the C daemon."
        )


def format_watched_change(change: Mapping[str, Any]) -> str:
    """Format a change as a line of ``watch`` output.

    For a change made through the web interface, this waits briefly until the user's name appears in
    the web server's access log.
    """
    author = Author(change.get("program"), change.get("login"), change.get("user"))
    while author.is_web and not author.guess and time.time() < change["time_s"] + REQUEST_S_MAX + 1:
        time.sleep(0.1)
        author = author._replace(guess=web_user(change["time_s"]))
    return _change_line({**change, "person": author.person}, change["tree_version"])


def _change_line(change: Mapping[str, Any], number: int) -> str:
    """Format a change, given as a JSON object, as one line of ``history`` or ``watch`` output.

    ``number`` is printed after the time: the revision number for ``history``, or the version
    counter of /etc/pve for ``watch``.
    """
    node = change["node"] or ("-" if change["node_id"] is None else f"id {change['node_id']}")
    names = printable(change["path"].encode())
    if change["target"] is not None:
        names += f" -> {printable(change['target'].encode())}"
    size = "" if change["size"] is None else f" ({plural(change['size'], 'byte')})"
    by_sync = " [sync]" if change["is_sync"] else ""
    author = format_author(change.get("person"), change.get("program"))
    return (
        f"{format_time(change['time_s'])} {number:>8} {printable(node.encode()):<12} "
        f"{change['action']:<7} {names}{size}{by_sync}{f' by {author}' if author else ''}"
    )


def _revision_line(row: Revision) -> str:
    return gap_line(row, 8) if row.action == "missed" else _change_line(_to_json(row), row.number)


def gap_line(row: Revision, width: int = 11) -> str:
    """Format the revision that ends a gap. ``width`` is that of the column of the numbers."""
    count = f"up to {plural(row.size, 'change')}" if row.size else "some changes"
    since = f" since {format_time(row.since_ms / 1000)}" if row.since_ms else ""
    return (
        f"{format_time(row.time_ms / 1000)} {row.number:>{width}} not recorded on this node: "
        f"{count}{since}"
    )


def _without_secret_digests(row: Revision, found: History) -> Revision:
    """Drop the hashes with which somebody could test guesses at a password."""

    def public(digest: bytes | None) -> bytes | None:
        content = b"" if digest == EMPTY else found.content(digest)
        paths = filter(None, (row.path, row.target))
        return None if content is None or any(has_secret(x, content) for x in paths) else digest

    return row._replace(digest=public(row.digest), replaced=public(row.replaced))


def _to_json(row: Revision) -> dict[str, object]:
    digests = (row.digest, row.replaced)
    after, before = (each.hex() if each and each != UNKNOWN_DIGEST else None for each in digests)
    return {
        "revision": row.number,
        "time_s": row.time_ms // 1000,
        "tree_version": row.version,
        "node_id": row.writer,
        "node": row.node,
        "program": row.author.program,
        "login": row.author.login,
        "user": row.author.user,
        "person": row.author.person,
        "action": row.action,
        "path": row.path.decode(errors="replace"),
        "target": None if row.target is None else row.target.decode(errors="replace"),
        "size": row.size,
        "is_sync": bool(row.is_sync),
        "sha256": after,
        "sha256_before": before,
    }
