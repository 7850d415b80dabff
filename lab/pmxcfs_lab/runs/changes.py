"""Reads what has changed in /etc/pve from the nodes' histories, and words it without secrets.

Each node records the changes that it applies, so together they also know those of a node that was
killed or cut off. The C daemon records none: its database only tells each file's last change.

Import this module when a failure needs it: its own imports would slow down every command.
"""

import difflib
import io
import os
import sqlite3
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from pmxcfs.core.history.db_reader import READ_ERRORS, History
from pmxcfs.core.pve.secrets import is_private_file, without_secrets
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.faults.calls import STALE_MARK
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import Provider, on_all
from pmxcfs_lab.runs.revisions import Step, steps_of
from pmxcfs_lab.runs.run_format import CHANGES_MAX, LAST_CHANGE, Change

COPIED_WITHIN_S = 10.0 * PATIENCE
COMPARED_BYTES_MAX = 65536
SUMMARY_CHARACTERS_MAX = 100
PRIVATE = "(private)"

FLUSH = """
import _socket
connection = _socket.socket(_socket.AF_UNIX)
connection.settimeout(2)
connection.connect("/run/pve-cluster/control.sock")
connection.sendall(b'{"version": 1, "request": "history"}\\n')
connection.recv(4096)
"""
PACK = """
"$1" -ISc "$2" 2>/dev/null
cd /var/lib/pve-cluster && tar -cf - --ignore-failed-read "$3" "$3-wal"
"""

LAST_CHANGES = """
WITH RECURSIVE entries (inode, version, writer, mtime, type, path) AS (
    SELECT inode, version, writer, mtime, type, name FROM tree WHERE parent = 0 AND inode != 0
    UNION ALL
    SELECT tree.inode, tree.version, tree.writer, tree.mtime, tree.type, path || '/' || name
    FROM tree JOIN entries ON tree.parent = entries.inode
) SELECT mtime, writer, path FROM entries WHERE type = 8 AND mtime >= ? ORDER BY version
"""


def read_changes(
    provider: Provider,
    until_unix_s: float,
    is_wanted: Callable[[str], bool] = lambda _: True,
) -> list[Change]:
    """Return the last changes since the lab was started or reset, in the cluster's order."""
    since_unix_s = _since_unix_s(provider)
    plan = provider.plan
    with ExitStack() as stack:
        scratch = stack.enter_context(_scratch_folder(provider))
        paths = on_all(plan.names, lambda node: _copy(provider, node, "history.db", scratch))
        histories, revisions, secrets = [], [], set()
        for path in filter(None, paths.values()):
            with suppress(*READ_ERRORS):  # the daemon has written to it while it was copied
                history = stack.enter_context(closing(History(path)))
                revisions += history.revisions(since_ms=int(since_unix_s * 1000))
                secrets |= {one.digest for one in history.revisions(b"priv")}
                histories.append(history)
        if not histories:
            changes = [each for each in read_last_changes(provider) if each.t <= until_unix_s]
            return [each for each in changes if is_wanted(each.path)][-CHANGES_MAX:]
        recent = [one for one in revisions if one.time_ms / 1000 >= since_unix_s]
        chosen = [
            step
            for step in steps_of(recent, secrets)
            if step.revision.time_ms / 1000 <= until_unix_s
            and not step.revision.path.startswith(STALE_MARK.encode())
            and is_wanted(_printable(step.revision.target or step.revision.path))
        ]
        return [_change_of(plan, step, histories) for step in chosen[-CHANGES_MAX:]]


def _copy(provider: Provider, node: str, name: str, scratch: Path) -> Path | None:
    """Copy a node's SQLite database with its log. Return None if it has none, or is stuck."""
    if provider.layout.is_stalled(node):
        return None
    with suppress(LabError, tarfile.TarError):
        argv = ("sh", "-c", PACK, "sh", provider.python, FLUSH, name)
        packed = provider.exec(node, *argv, timeout_s=COPIED_WITHIN_S).stdout
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            for member in archive:
                if member.name in (name, f"{name}-wal") and (file := archive.extractfile(member)):
                    (scratch / f"{node}.{member.name}").write_bytes(file.read())
    path = scratch / f"{node}.{name}"
    return path if path.exists() else None


def read_last_changes(provider: Provider) -> list[Change]:
    """Return the last change of each file since the lab was started or reset, in their order."""
    with _scratch_folder(provider) as scratch:
        return _last_changes(provider, _since_unix_s(provider), scratch)


def _since_unix_s(provider: Provider) -> float:
    mark = provider.layout.mark
    return float(mark.read_text()) if mark.exists() else 0.0


@contextmanager
def _scratch_folder(provider: Provider) -> Iterator[Path]:
    """The copies contain secrets, so they stay in the lab's own folder."""
    with tempfile.TemporaryDirectory(dir=provider.layout.state) as folder:
        yield Path(folder)


def _last_changes(provider: Provider, since_unix_s: float, scratch: Path) -> list[Change]:
    plan = provider.plan
    for node in plan.names:
        if path := _copy(provider, node, "config.db", scratch):
            with suppress(sqlite3.Error), closing(sqlite3.connect(path)) as connection:
                connection.text_factory = _printable
                rows = connection.execute(LAST_CHANGES, (int(since_unix_s),)).fetchall()
                return [
                    Change(mtime, _name_of(plan, writer), "", LAST_CHANGE, name)
                    for mtime, writer, name in rows
                ]
    return []


def _change_of(plan: Plan, step: Step, histories: Sequence[History]) -> Change:
    one = step.revision
    words = []
    if one.target is not None:
        words.append(f"to {_printable(one.target)}{', which it replaces' if one.replaced else ''}")
    if one.action in ("create", "write") or (one.target is not None and one.replaced):
        old = _content(one.replaced, histories) if one.replaced else b""
        new = _content(one.digest, histories)
        words.append(
            PRIVATE if step.file.is_private else summarise(one.target or one.path, old, new)
        )
    node, program = _name_of(plan, one.writer), _printable(os.fsencode(one.author.program or ""))
    summary = ": ".join(filter(None, words))
    return Change(one.time_ms / 1000, node, program, one.action, _printable(one.path), summary)


def _content(digest: bytes | None, histories: Sequence[History]) -> bytes | None:
    for history in histories:
        with suppress(*READ_ERRORS):
            if (content := history.content(digest)) is not None:
                return content
    return None


def summarise(path: bytes, old: bytes | None, new: bytes | None) -> str:
    """Return the difference of two contents in one line, without secrets. None is unknown."""
    if is_private_file(path, old or b"") or is_private_file(path, new or b""):
        return PRIVATE
    if old is None or new is None:
        return ""
    if old == new:
        return "the same content again" if new else "empty"
    if max(len(old), len(new)) > COMPARED_BYTES_MAX:
        return f"{len(old)} -> {len(new)} bytes"
    text = ", ".join(_differences(*without_secrets(path, old, new))) or "line ends changed"
    is_long = len(text) > SUMMARY_CHARACTERS_MAX
    return f"{text[:SUMMARY_CHARACTERS_MAX]} ..." if is_long else text


def _differences(old: bytes, new: bytes) -> Iterator[str]:
    before, after = (
        [_printable(line.strip()) for line in text.splitlines()] for text in (old, new)
    )
    for tag, start, end, new_start, new_end in difflib.SequenceMatcher(
        None, before, after
    ).get_opcodes():
        if tag == "replace" and end - start == new_end - new_start:
            pairs = zip(before[start:end], after[new_start:new_end], strict=True)
            yield from (f"{one} -> {other}" for one, other in pairs)
        elif tag != "equal":
            yield from (f"-{line}" for line in before[start:end])
            yield from (f"+{line}" for line in after[new_start:new_end])


def _name_of(plan: Plan, node_id: int | None) -> str:
    return plan.resolve(f"node{node_id}") if node_id else ""


def _printable(raw: bytes) -> str:
    text = raw.decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
