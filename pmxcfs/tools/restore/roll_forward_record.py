"""Records in history.db how far a restore has rolled a backup forward, so that it can be repeated.

Source: docs/formats.md, "History".
"""

from contextlib import closing, suppress
from pathlib import Path

from pmxcfs.core.history.db_reader import READ_ERRORS, History, connect
from pmxcfs.core.terminal.output import notes
from pmxcfs.core.tree.entry import Entry


def key_for(root: Entry) -> str:
    """Return the key in the table ``state`` for the backup whose tree has this root."""
    return f"rolled_forward {root.version} {root.mtime}"


def read(history: Path, key: str) -> int | None:
    """Return the last revision that a restore of a backup has considered, if there was one."""
    with suppress(OSError, *READ_ERRORS), closing(History(history)) as opened:
        number: int | None = opened.state(key)
        return number
    return None


def write(history: Path, key: str, number: int) -> None:
    """Record that revision, while the daemon is stopped. A failure must not end the restore."""
    try:
        with closing(connect(history)) as connection:
            connection.execute("REPLACE INTO state VALUES (?, ?)", (key, number))
    except READ_ERRORS as error:
        notes.print(f"cannot write {history} ({error}): a second restore would drop its changes")
