"""The file ``config.db.past``, used after a split brain to find where this node diverged.

It holds one record: which versions /etc/pve went through between membership changes, and the
version at which each absent node left (see ``replication/divergence/detector.py``). The record is
replaced after membership changes.

It is written in place, which works on a full disk. The file has two slots, so that a power failure
cannot destroy the last synced record. The valid slot with the higher sequence number is current.

A record is written before the changes that follow it, and after a copied tree that it describes.
That suffices for a crash and a reboot. For a power failure, each must be synced in that order too.
But no commit may be late because syncs are slow, so the daemon lets slow syncs end in the
background, and only ``fsync`` waits for them.

Earlier releases only stored the first version that other nodes may lack, in ``config.db.unshared``.
That file is read once, after an upgrade.
"""

import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from threading import Event, Lock, Thread
from typing import Final
from zlib import crc32

from pmxcfs.core.host.files import sync
from pmxcfs.core.log import get_logger

log = get_logger("database")

PAST_SUFFIX: Final = ".past"
UNSHARED_SUFFIX: Final = ".unshared"

# A slot: magic, sequence number, record length, CRC-32, record. The CRC covers all other fields.
_MAGIC: Final = b"pmxP"
_HEAD: Final = Struct("<4sQI")
_CHECKSUM_BYTES: Final = 4
_SLOT_BYTES: Final = 64 * 1024


class PastFile:
    """Reads and writes ``config.db.past``, the record used to find where two trees diverged.

    Errors are only logged, because the daemon can run without this file.

    Attributes:
        wait_s: how long ``store`` and ``sync_log`` wait for a sync; None for no limit.
    """

    def __init__(self, database: Path) -> None:
        self._path = database.with_name(database.name + PAST_SUFFIX)
        self._unshared = database.with_name(database.name + UNSHARED_SUFFIX)
        self._log = database.with_name(database.name + "-wal")
        self._record = b""
        self.wait_s: float | None = None
        self._number = self._synced_number = 0
        self._slot = 1  # that of the newest record
        self._is_new = self._has_failed = self._is_log_due = False
        self._lock = Lock()  # for the fields above, which a sync's thread uses too
        self._idle = Event()
        self._idle.set()

    def read(self) -> bytes:
        """Return the content that the daemon's previous run stored in ``config.db.past``.

        Return empty bytes if there is none. Call this before the other methods.
        """
        try:
            content = self._path.read_bytes()
        except OSError:
            return b""
        slots = [_record_in(content[slot * _SLOT_BYTES :]) for slot in (0, 1)]
        self._number, record = max(slots)
        self._slot = slots.index((self._number, record))
        return record

    def unshared_since(self) -> int | None:
        """Return the first tree version that other nodes may lack, from ``config.db.unshared``.

        Only earlier releases wrote that file. Return None if it is missing. If it is unreadable,
        assume that other nodes may lack every change, and return 1.
        """
        try:
            text = self._unshared.read_bytes()
        except FileNotFoundError:
            return None
        except OSError:
            return 1
        return int(text) if text.strip().isdigit() else 1

    def store(self, record: bytes) -> None:
        """Write and sync a record, unless it is empty or was the last one to be stored.

        The first call also syncs the record that was read: its writer may have been killed before.
        """
        if not self._is_synced:
            self._begin_sync()
        if not record or record == self._record:
            return
        with self._lock:
            if self._synced_number == self._number:  # or the other slot has the last synced record
                self._slot = 1 - self._slot
            self._number += 1
            head = _HEAD.pack(_MAGIC, self._number, len(record))
            checksum = crc32(head + record).to_bytes(_CHECKSUM_BYTES, "little")
            try:
                self._write(head + checksum + record)
                self._record = record
            except OSError as error:
                self._give_up(error)
        self._begin_sync()

    def sync_log(self) -> None:
        """Sync the database's commits so far, ahead of the next record."""
        with self._lock:
            self._is_log_due = True
        self._begin_sync()

    def wait(self) -> None:
        """Wait until all stored records would survive a power failure."""
        self._idle.wait()

    @property
    def _is_synced(self) -> bool:
        return self._synced_number == self._number and not self._is_log_due

    def _begin_sync(self) -> None:
        with self._lock:
            if self._is_synced or not self._idle.is_set():
                return
            self._idle.clear()
        try:
            Thread(target=self._sync, name="past", daemon=True).start()
        except RuntimeError:  # the host has no room for another thread
            self._sync()
        self._idle.wait(self.wait_s)

    def _sync(self) -> None:
        """Sync the file until no record has been written meanwhile."""
        while True:
            with self._lock:
                if self._is_synced:
                    self._idle.set()
                    return
                number, is_new, is_log_due = self._number, self._is_new, self._is_log_due
                self._is_new = self._is_log_due = False
            if is_log_due:
                with suppress(OSError):  # the database's own descriptors report the error too
                    sync(self._log)
            if number == self._synced_number:
                continue
            try:
                sync(self._path)
                if is_new:
                    sync(self._path.parent)
                    self._unshared.unlink(missing_ok=True)
            except OSError as error:
                with self._lock:
                    self._record = b""
                    self._give_up(error)
            else:
                with self._lock:
                    self._synced_number = max(self._synced_number, number)
                    self._has_failed = False

    def remove(self) -> None:
        """Delete ``config.db.past``, and ``config.db.unshared``, its predecessor in older releases.

        Call this if the database is new or the node has left its cluster. The version history in
        these files then no longer applies.
        """
        for path in (self._path, self._unshared):
            with suppress(OSError):
                path.unlink()

    def _write(self, slot: bytes) -> None:
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            # Preallocate, in case the disk fills up.
            if os.fstat(descriptor).st_size < 2 * _SLOT_BYTES:
                self._is_new = True
                os.posix_fallocate(descriptor, 0, 2 * _SLOT_BYTES)
            if os.pwrite(descriptor, slot, self._slot * _SLOT_BYTES) < len(slot):
                raise OSError("the write to config.db.past was incomplete")
        finally:
            os.close(descriptor)

    def _give_up(self, error: OSError) -> None:
        """Remove ``config.db.past`` after a write error, and log a warning.

        The file is used to find where this node's /etc/pve diverged from the cluster's in a split
        brain. After a restart, an outdated file would assign later changes to the wrong period of
        the version history.
        """
        with suppress(OSError):
            self._path.unlink()
        self._synced_number = self._number
        if not self._has_failed:
            log.warning(
                "cannot write the version history of /etc/pve. If pmxcfs restarts without it, a "
                "synchronisation may discard this node's changes without keeping its tree",
                path=str(self._path),
                error=str(error),
            )
        self._has_failed = True


def _record_in(slot: bytes) -> tuple[int, bytes]:
    """Parse one copy (slot) of the tree's version history from the file ``config.db.past``.

    Return the copy's sequence number and the encoded history, or ``(0, b"")`` if it is invalid.
    """
    start = _HEAD.size + _CHECKSUM_BYTES
    if len(slot) < start or not slot.startswith(_MAGIC):
        return 0, b""
    _, number, size_bytes = _HEAD.unpack_from(slot)
    record = slot[start : start + size_bytes]
    checksum = int.from_bytes(slot[_HEAD.size : start], "little")
    return (number, record) if checksum == crc32(slot[: _HEAD.size] + record) else (0, b"")
