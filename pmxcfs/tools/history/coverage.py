"""Says which sources an answer rests on, how coarse they are, and which are damaged."""

from itertools import pairwise

from pmxcfs.core.errors import CommandError
from pmxcfs.core.terminal.output import format_duration, format_time, notes, plural, printable
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.c_daemon.verbs import NO_DAEMON
from pmxcfs.tools.timeline.past import Past


def require_a_source(past: Past) -> None:
    """Fail if there is neither a history nor a backup."""
    if past.history is not None or past.archives:
        return
    if past.problems:
        raise CommandError(_problems(past))
    if past.is_beside_c and process.has_no_daemon():
        raise CommandError(NO_DAEMON)
    if past.is_beside_c:
        raise CommandError(
            "Proxmox's C daemon keeps no history, so changes are found by comparing backups, and "
            "this host has none. To make one every night, run pmxcfs-ctl backup --enable DIR"
        )
    raise CommandError(str(past.no_history))


def note_backups(past: Past) -> None:
    """Say how coarse the changes are that only the backups show."""
    if not past.used:
        return
    if past.is_beside_c:
        why = "Proxmox's C daemon keeps no history, so changes come"
    elif past.begins_ms is None:
        why = "This node has no history, so changes come"
    else:
        begins = format_time(past.begins_ms / 1000)
        why = f"This node's history begins at {begins}. Changes that it lacks come"
    times = [each.time_s for each in past.used]
    longest_s = max((later - one for one, later in pairwise(times)), default=0)
    apart = f", up to {format_duration(longest_s)} apart" if len(times) > 1 else ""
    notes.print(
        f"{why} from {plural(len(times), 'backup')} since {format_time(times[0])}{apart}. They "
        "have no author or exact time, and several changes between two backups appear as one."
    )


def fail_if_damaged(past: Past) -> None:
    """Name the sources that could not be read, after everything else has been shown."""
    if past.problems:
        raise CommandError(f"the answer may be incomplete, because {_problems(past)}")


def _problems(past: Past) -> str:
    return "; and ".join(
        printable(each.encode(errors="backslashreplace")) for each in past.problems
    )
