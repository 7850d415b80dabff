"""Names the changes that the history has, and that a restored database lacks."""

from contextlib import closing, suppress
from functools import cache
from pathlib import Path

from pmxcfs.core.history.db_reader import READ_ERRORS, History
from pmxcfs.core.options import HISTORY_NAME
from pmxcfs.core.terminal.output import notes
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.planner.plan import unit_at
from pmxcfs.tools.restore.proposals.roll_forward import changes_missing_in
from pmxcfs.tools.timeline.recorded import Timeline
from pmxcfs.tools.wording.text import names_of


def mention_later_changes(tree: Tree, state_dir: Path) -> None:
    """Print the guests and files, and the undo that brings their changes back."""
    with suppress(OSError, *READ_ERRORS), closing(History(state_dir / HISTORY_NAME)) as history:
        revisions = history.revisions()
        missed = changes_missing_in(tree, Timeline(revisions, cache(history.content)))
        if not missed.paths:
            return
        # At its next start, the daemon records what the restore has changed as new revisions.
        number = missed.first_dropped or revisions[-1].number + 1
        names = names_of(dict.fromkeys(map(unit_at, missed.paths)))
        notes.print(f"the history has later changes, which this database lacks: {names}")
        notes.print(
            "Unless another node has them, newer guests are gone, and revoked logins work again. "
            f"To bring those changes back, start pmxcfs, and run: pmxcfs-ctl undo --before {number}"
        )
