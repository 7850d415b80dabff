"""Gets the last changes onto the disk when the daemon stops, or reports that it cannot."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.storage_start import OpenStorage

log = get_logger("database")

SERVING_WAIT_S_MAX = 30
"""How long a daemon that was told to stop goes on serving, while the disk finishes its work."""

EXTENSION_S = 12
"""What a stop asks of systemd after each second of waiting. It covers the unmount, and leaves the
final checkpoint the 10 s that the C daemon has for its own."""

STOP_WAIT_S_MAX = 20
"""How long it then waits for its last commit. Under HA, a restart must take well under 60 s."""

COPY_WAIT_S_MAX = 3


async def prepare_stop(
    stored: OpenStorage,
    publish_drafts: Callable[[], Awaitable[None]],
    extend_timeout: Callable[[float], None],
) -> None:
    """Wait for a slow or locked database before the unmount, when that costs nobody anything."""
    storage = stored.storage
    storage.begin_stop()
    with suppress(StorageError), trio.move_on_after(SERVING_WAIT_S_MAX):  # errors end the wait
        for waited_s in count():
            with trio.move_on_after(1):
                await publish_drafts()
                await storage.finish_work()
                return
            extend_timeout(EXTENSION_S)
            if not waited_s:
                log.info("serving until the database has caught up", limit_s=SERVING_WAIT_S_MAX)
            with trio.move_on_after(1):
                await _update_spool_copy(stored)


async def store_last_saves(stored: OpenStorage, extend_timeout: Callable[[float], None]) -> None:
    """At a stop, wait until the database or a copy of the spool has all saves.

    A reboot deletes the spool, and systemd may kill the daemon at any time after this.
    """
    storage = stored.storage
    storage.begin_stop()
    began_s = trio.current_time()
    with suppress(StorageError), trio.move_on_after(STOP_WAIT_S_MAX):  # errors end the wait
        for waited_s in count():
            with trio.move_on_after(1):
                await storage.flush()
                break
            # A slow disk is awaited even without saves, or it would use up the checkpoint's time.
            trouble = storage.progress.trouble
            if isinstance(trouble, FullDiskError) or (trouble and not storage.lacks_saves):
                break
            extend_timeout(EXTENSION_S)
            if not waited_s:
                log.warning(
                    "waiting for the database to take the last changes",
                    limit_s=STOP_WAIT_S_MAX,
                    reason=str(trouble or "the disk is slow"),
                )
            with trio.move_on_after(1):
                await _update_spool_copy(stored)
    if trio.current_time() - began_s >= EXTENSION_S and storage.progress.trouble is None:
        # systemd would kill the checkpoint, and even a killed process has to await its sync.
        # Meanwhile there is no mount, so HA could reset the host.
        log.warning("the disk is too slow for a last checkpoint: config.db needs its -wal file")
        storage.may_sync_at_stop = False
    is_safe = False
    with trio.move_on_after(COPY_WAIT_S_MAX):
        is_safe = await _update_spool_copy(stored)
    if storage.lacks_saves and is_safe:
        log.warning(
            "the database has not taken the last changes: the next start replays their copy",
            copy=str(stored.spool_copy.path),
        )
    elif storage.lacks_saves:
        log.warning(
            "the database has not taken the last changes: a reboot now would lose them",
            database=str(stored.path),
        )


async def confirm_stop(stored: OpenStorage) -> None:
    """After ``run_storage``, raise StorageError unless all saves would survive a reboot.

    ``explain`` looks for these messages in the journal (``stop_findings.py``).
    """
    error = stored.storage.stop_error
    if error is None or stored.kept_trees.rescued is not None:  # the log names a rescued tree
        await in_thread(stored.spool_copy.remove, limiter=stored.copy_limiter)
    elif not await _update_spool_copy(stored):
        raise StorageError(
            f"cannot write the last changes to the disk ({error}): repair it, and start pmxcfs "
            f"before the next reboot, or they never reach {stored.path}"
        )
    elif not isinstance(error, TemporaryStorageError):
        raise StorageError(
            f"the database has failed ({error}), and may lack the last changes: run pmxcfs-db check"
        )


async def _update_spool_copy(stored: OpenStorage) -> bool:
    """Keep a copy of the spool while the database lacks saves; return whether all are on disk."""
    copy, limiter = stored.spool_copy, stored.copy_limiter
    if stored.storage.lacks_saves:
        is_copied = await in_thread(copy.write, limiter=limiter, abandon_on_cancel=True)
        return is_copied and stored.storage.spool_error is None
    if copy.is_in_use:
        await in_thread(copy.remove, limiter=limiter, abandon_on_cancel=True)
    return True
