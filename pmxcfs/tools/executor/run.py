"""Carries out a plan to which the operator has agreed."""

import errno
import signal
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.files import HA_LOCK, Role, kind_of, locks_of
from pmxcfs.core.terminal.output import notes, printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.executor.locks import Locks, is_brief, locks_for
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, Plan
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.wording import text as wording

LOCK_WAIT_S = 10.0
"""How long to wait for a lock. Proxmox VE uses the same timeout."""

HOLD_S_MAX = 0.5
"""After this time all locks are released between two changes, so that other programs get them."""

READ_UNDER_LOCKS_MAX = 100
"""More files than this are synced and read back after the locks are released."""

_OUTDATED = "the files have changed since the plan: run the command again"


class OutdatedPlanError(CommandError):
    """Nothing was written, because the facts have changed since the plan was shown."""


@dataclass(frozen=True, slots=True)
class Job:
    """What is a command's own.

    Attributes:
        name: the process name, by which the history and the locks know the command.
        plan_again: runs the guards, and plans from the present facts. No lock is held meanwhile.
        remaining: plans once more at the end. What is then left to do is a failure.
        goes_on: whether to make a change although others have failed. Without it, the first
            failure ends the command.
        settle: runs after the writes, under their locks. It returns false if the cluster may have
            lost this node or its quorum on purpose, so that nobody would confirm an fsync.
    """

    name: str
    plan_again: Callable[[], Plan] | None = None
    remaining: Callable[[], Plan] | None = None
    goes_on: Callable[[FileChange, Collection[FileChange]], bool] | None = None
    settle: Callable[[], bool] = lambda: True
    lock_wait_s: float | None = None


def execute(plan: Plan, job: Job, mount: Mount) -> dict[FileChange, str]:
    """Plan again, lock, write, fsync and verify. Raise CommandError if any of that fails.

    A job that ``goes_on`` instead gets the changes that have failed, each with the reason.
    """
    locks = Locks(mount, job.lock_wait_s or LOCK_WAIT_S)
    try:
        with _running_as(job.name, locks):
            _lock(plan, job, locks, _await_locks)
            if job.plan_again and not _is_as_agreed(job.plan_again(), plan):
                raise OutdatedPlanError(_OUTDATED)
            _lock(plan, job, locks, _take_locks)
            if job.plan_again and not job.goes_on and _has_changed(plan, mount):
                raise OutdatedPlanError(_OUTDATED)
            failures = _write_all(plan, job, mount, locks)
            written = [each for each in plan.changes if each not in failures]
            can_sync = bool(written) and job.settle()
            if len(written) > READ_UNDER_LOCKS_MAX:
                locks.release()
            if can_sync:
                _sync(mount)
            lost = (each for each in written if not _has_lasted(each, mount))
            failures |= dict.fromkeys(lost, "it was written, but has changed again")
    except OSError as error:
        raise _unfinished(_reason(error)) from error
    if failures and not job.goes_on:
        change, reason = next(iter(failures.items()))
        raise _unfinished(f"{printable(change.path)}: {reason}")
    if job.remaining:
        _require_done(job.remaining(), plan)
    return failures


def _require_done(rest: Plan, agreed: Plan) -> None:
    """Fail if a new plan has more to do, or has a failure of which the operator was not told."""
    known = {(each.subject, each.reason) for each in agreed.decisions}
    failures = [each for each in rest.failures if (each.subject, each.reason) not in known]
    if todo := [*map(wording.step_of, [*rest.steps, *failures])]:
        raise _unfinished(f"this is still to do: {'; '.join(todo[:5])}")


def _lock(plan: Plan, job: Job, locks: Locks, step: Callable[[Plan, Locks], None]) -> None:
    try:
        step(plan, locks)
    except OSError:
        if not job.goes_on:  # otherwise it fails file by file
            raise


def _await_locks(plan: Plan, locks: Locks) -> None:
    """Wait until each of a plan's locks is free. Its holder may be changing the facts."""
    locks.free_abandoned()
    names = {name for change in plan.changes for name in locks_for(change)}
    if any(parse_guest_path(each.source or b"") for each in plan.changes):
        names.add(HA_LOCK)  # its holder may be adding one of these guests to HA
    for name in sorted(names):
        locks.take([name])
        locks.release()


def _take_locks(plan: Plan, locks: Locks) -> None:
    """Take a plan's locks. The brief ones are taken for each write."""
    locks.take({name for each in plan.changes for name in locks_for(each) if not is_brief(name)})


def _has_changed(plan: Plan, mount: Mount) -> bool:
    """Whether a file whose lock is held differs from the one that was planned for."""
    return any(
        mount.read(each.source or each.path) != each.before and not _is_made(each, mount)
        for each in plan.changes
        if not all(map(is_brief, locks_of(each.path)))
    )


def _is_as_agreed(new: Plan, agreed: Plan) -> bool:
    """Proxmox VE creates some of its directories as soon as it is asked anything."""
    planned = {*new.changes}
    needed = [each for each in agreed.changes if each.after is not DIRECTORY or each in planned]
    return new.changes == needed and _caveats(new) <= _caveats(agreed)


def _caveats(plan: Plan) -> set[Decision]:
    return {*plan.of_kind(Kind.UNCHECKED), *plan.of_kind(Kind.WARNING)}


def _write_all(plan: Plan, job: Job, mount: Mount, locks: Locks) -> dict[FileChange, str]:
    failures: dict[FileChange, str] = {}
    for count, change in enumerate(plan.changes, 1):
        if failures and not (job.goes_on and job.goes_on(change, failures)):
            failures[change] = "it may depend on an earlier change, which has failed"
            continue
        try:
            locks.release(only_brief=locks.held_s < HOLD_S_MAX)
            locks.take(locks_for(change))
            locks.require_unhindered(change)
            _write(change, mount)
        except OSError as error:
            failures[change] = _reason(error)
        if count % 1000 == 0 and sys.stderr.isatty():
            notes.print(f"{count} of {len(plan.changes)} done")
    locks.release(only_brief=True)
    return failures


def _write(change: FileChange, mount: Mount) -> None:
    is_in_the_way = change.source and mount.read(change.path) is not None
    if not is_in_the_way and mount.read(change.source or change.path) == change.before:
        mount.write(change)
    elif not _is_made(change, mount):
        raise OSError("the file has changed since the plan")


def _sync(mount: Mount) -> None:
    # After a split brain, the first fsync reports the changes that a merge is about to restore.
    with suppress(OSError):
        mount.sync()
        return
    try:
        mount.sync()
    except OSError as error:
        raise OSError(f"the files were written, but fsync failed ({_reason(error)})") from error


def _is_made(change: FileChange, mount: Mount) -> bool:
    has_left = not change.source or mount.read(change.source) in (None, DIRECTORY)
    return has_left and mount.read(change.path) == change.after


def _has_lasted(change: FileChange, mount: Mount) -> bool:
    """Read a change back. A running service may rewrite its own state at once."""
    return kind_of(change.path).role is Role.RUNTIME or _is_made(change, mount)


@contextmanager
def _running_as(name: str, locks: Locks) -> Iterator[None]:
    """Go on if the ssh session ends, and release the locks after any end but SIGKILL."""
    hangup = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    termination = signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    with suppress(OSError):
        Path("/proc/self/comm").write_text(name)
    try:
        yield
    finally:
        locks.release()
        signal.signal(signal.SIGHUP, hangup)
        signal.signal(signal.SIGTERM, termination)


def _reason(error: OSError) -> str:
    if isinstance(error, PermissionError):
        return f"{error.strerror}; if this node is read-only, pmxcfs-ctl explain says why"
    if error.errno == errno.EBADMSG:
        return "pmxcfs refuses this content, and pmxcfs-ctl explain says why"
    return error.strerror or str(error)


def _unfinished(reason: str) -> CommandError:
    return CommandError(
        f"not finished: {reason}. Check pmxcfs-ctl status, and run the same command again"
    )
