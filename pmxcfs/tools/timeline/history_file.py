"""Opens history.db, and asks the daemon whether it has recorded the latest changes."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.db_reader import READ_ERRORS, History
from pmxcfs.core.options import HISTORY_NAME
from pmxcfs.core.terminal.output import notes
from pmxcfs.tools.system.client import UnreachableError, ask


class NoHistoryError(CommandError):
    """There is no history.db."""


class DamagedHistoryError(CommandError):
    """history.db cannot be read."""


@contextmanager
def open_history(state_dir: Path, *, is_quiet: bool = False) -> Iterator[tuple[History, bool]]:
    """Open history.db, and yield the history and whether it includes the latest changes.

    A warning is printed if the latest changes may be missing, unless ``is_quiet`` is set.

    Raises:
        CommandError: the history does not exist, or cannot be read.
    """
    path = state_dir / HISTORY_NAME
    try:
        path.open("rb").close()
        with closing(History(path)) as found:
            doubt = "the daemon is not responding"
            with suppress(UnreachableError, CommandError):
                answer = ask(Path(found.state("run_dir") or state_dir), "history")["history"]
                doubt = (
                    answer.get("doubt", "")
                    if answer
                    else "pmxcfs is running with recording disabled (--history 0)"
                )
            if doubt and not is_quiet:
                notes.print(f"The latest changes may be missing from the history: {doubt}.")
            yield found, not doubt
    except FileNotFoundError:
        raise NoHistoryError(
            f"no history is kept in {state_dir}: to record changes, start pmxcfs with "
            "--history 64 (the size limit in MiB). For the systemd service, add the option to "
            "DAEMON_OPTS in /etc/default/pmxcfs"
        ) from None
    except PermissionError:
        raise CommandError(f"only root may read {path}") from None
    except READ_ERRORS as error:
        raise DamagedHistoryError(f"{path} cannot be read: {error}") from error
