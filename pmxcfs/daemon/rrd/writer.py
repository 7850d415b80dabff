"""Writes metrics to RRD files in a separate thread, so that a hanging disk delays nothing else.

rrdcached caches values for up to an hour. If a newer value is written directly to a file meanwhile,
rrdcached loses all its cached values for that file. So a file is only written directly if rrdcached
has been down for longer than a restart takes, or was told to flush that file. This module has its
own rrdcached client, because librrd's client has no timeouts.

Source: rrdcached(1), "PROTOCOL".
"""

import math
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from errno import ECONNREFUSED, ENOENT
from pathlib import Path

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.host import proxmox
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.rrd.files import (
    FUTURE_S_MAX,
    DirectoryMissingError,
    FileRefusedError,
    NoRoomError,
    RrdFiles,
    TooOldError,
    archive_update,
    call_librrd,
    for_release_8,
    refusal,
    times_of,
)

_BATCH, _END_OF_BATCH = b"BATCH\n", b".\n"

ANSWER_S_MAX = 2.0
ANSWER_BYTES_MAX = 4096
"""The maximum length of a response line. Real ones are far shorter."""


class NotRunningError(Exception):
    """rrdcached is not running."""


class NoResponseError(Exception):
    """rrdcached does not answer in time, or sends an invalid answer."""


class Rrdcached:
    """A connection to the Unix socket of rrdcached, which is opened on demand and kept open.

    Each command times out after ``ANSWER_S_MAX``, including connecting and reading the response.

    Attributes:
        answered_s: the monotonic time of rrdcached's last response.
    """

    def __init__(self, path: Path) -> None:
        self.answered_s = -math.inf
        self._path = path
        self._socket: socket.socket | None = None
        self._deadline_s = 0.0
        self._buffer = b""

    def update(self, path: str, text: str) -> None:
        """Send one sample (``time:value:...``) to rrdcached, for the existing RRD file ``path``.

        Raises:
            NotRunningError: rrdcached is not running, and the value was not written.
            NoResponseError: it did not respond; the value may or may not be written.
            TooOldError: it already has a value with the same or a later timestamp.
            FileRefusedError: rrdcached has refused the value.
        """
        self._command("UPDATE", path, text)

    def update_all(self, values: Sequence[tuple[str, str]]) -> set[int]:
        """Send several samples to rrdcached in one batch; return the indexes of the accepted ones.

        If rrdcached does not answer, the result is empty, although it may still write the samples.
        """
        if self._socket is None:
            return set()
        requests = [_request("UPDATE", path, text) for path, text in values]
        self._deadline_s = time.monotonic() + ANSWER_S_MAX
        try:
            self._socket_with_timeout().sendall(b"".join((_BATCH, *requests, _END_OF_BATCH)))
            if (
                self._read_response(self._read_line()) is not None
            ):  # BATCH refused: one reply per line, "." too
                refusals = [
                    self._read_response(self._read_line()) for _ in (*requests, _END_OF_BATCH)
                ]
                return {index for index in range(len(requests)) if refusals[index] is None}
            count = int(self._read_line().partition(" ")[0])
            refused = {int(self._read_line().partition(" ")[0]) - 1 for _ in range(count)}
        except (OSError, EOFError, ValueError):
            self.close()
            return set()
        self.answered_s = time.monotonic()
        return set(range(len(requests))) - refused

    def flush(self, path: str) -> None:
        """Make rrdcached write all cached values of a file to disk.

        Raise NotRunningError or NoResponseError as ``update`` does. A refusal is ignored, since
        rrdcached may not know the file.
        """
        with suppress(FileRefusedError):  # rrdcached does not know this file
            self._command("FLUSH", path)

    def forget(self, path: str) -> None:
        """Make rrdcached, if it runs, flush a file and forget the time of its last sample."""
        with suppress(FileRefusedError, NotRunningError):
            self.flush(path)
            self._command("FORGET", path)

    def _command(self, *words: str) -> None:
        self._deadline_s = time.monotonic() + ANSWER_S_MAX
        try:
            answer = self._read_response(self._send_request(_request(*words)))
        except (OSError, ValueError) as error:
            self.close()
            raise NoResponseError(str(error)) from error
        if answer is not None:
            raise answer

    def _read_response(self, line: str) -> FileRefusedError | None:
        """Read the rest of an rrdcached response, given its first line.

        Return an exception object if rrdcached reports an error, and otherwise None.
        """
        status, _, sentence = line.partition(" ")
        count = int(status)
        for _ in range(count):
            self._read_line()
        self.answered_s = time.monotonic()
        return refusal(sentence) if count < 0 else None

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._buffer = b""

    def _send_request(self, request: bytes) -> str:
        """Send a request and return the first line of the answer."""
        if self._socket is not None:
            try:
                return self._exchange(request)
            except (ConnectionError, EOFError):  # rrdcached has been restarted
                self.close()
        self._connect()
        try:
            return self._exchange(request)
        except EOFError as error:
            raise ConnectionError("rrdcached closed the connection") from error

    def _connect(self) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._socket_with_timeout().connect(str(self._path))
        except OSError as error:
            if error.errno in (ENOENT, ECONNREFUSED):
                self.close()
                raise NotRunningError from None
            raise

    def _exchange(self, request: bytes) -> str:
        self._socket_with_timeout().sendall(request)
        return self._read_line()

    def _read_line(self) -> str:
        while b"\n" not in self._buffer:
            if len(self._buffer) > ANSWER_BYTES_MAX:
                raise ValueError("rrdcached's response line is too long")
            piece = self._socket_with_timeout().recv(ANSWER_BYTES_MAX)
            if not piece:
                raise EOFError
            self._buffer += piece
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line.decode(errors="replace")

    def _socket_with_timeout(self) -> socket.socket:
        """Return the socket, with its timeout set to the time left for the current command."""
        left_s = self._deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("timed out")
        assert self._socket is not None
        self._socket.settimeout(left_s)
        return self._socket


def _request(command: str, *words: str) -> bytes:
    """Encode an rrdcached command as one line, escaping spaces and backslashes in its arguments."""
    quoted = (word.replace("\\", "\\\\").replace(" ", "\\ ") for word in words)
    return f"{command} {' '.join(quoted)}\n".encode()


log = get_logger("status")


QUEUE_MAX = 32_768
"""The limit of queued samples. All nodes may publish those of their guests at the same time."""

RETRY_S = 5.0
"""How long samples are dropped after rrdcached did not answer, before it is tried again."""

RESTART_S_MAX = 60.0
"""How long to wait for a stopped rrdcached, which may restart and replay its journal."""

RESTART_POLL_S = 0.25

COLLECT_S = 0.5
"""How long values are collected into a batch. Waking up for each value would delay the event loop,
because of the GIL.
"""

SKEW_S_MAX = 300
"""A sample that is only this much older than its file's last one is dropped without a warning."""

REWIND_PERIOD_S = 3600.0
"""The minimum time between two repairs of a file, in case two senders' clocks keep disagreeing."""

BATCH_MAX = 64
"""The batch size for rrdcached, small enough that its responses fit into the socket buffer."""


class RrdWriter:
    """Writes metrics in a thread, from a bounded queue.

    Attributes:
        written: how many values were written to their files, or accepted by rrdcached.
        refused: how many were invalid, or older than the newest value of their file.
        dropped: how many were lost, because the disk or rrdcached was too slow or had no room.
        pve_cluster_version: the installed version, which decides the format of the files.
    """

    def __init__(
        self, directory: Path, rrdcached: Path, *, clock: Callable[[], float] = time.time
    ) -> None:
        self.written = 0
        self.refused = 0
        self.dropped = 0
        self.pve_cluster_version: str | None = None
        self._clock = clock
        self._files = RrdFiles(directory)
        self._rrdcached = Rrdcached(rrdcached)
        self._retry_at_s = 0.0
        self._overflow_s = 0
        self._is_release_8 = False
        self._rewound_s: dict[str, float] = {}
        self._queue: deque[tuple[bytes, bytes, int]] = deque()
        self._lock = threading.Lock()
        self._has_values = threading.Event()
        self._is_stopping = threading.Event()
        self._writer_thread = threading.Thread(target=self._run, name="rrd", daemon=True)

    def __len__(self) -> int:
        """Return the number of queued values."""
        return len(self._queue)

    def start(self) -> None:
        """Start the writer thread."""
        self._writer_thread.start()

    def stop(self, within_s: float) -> bool:
        """Let the writer thread write the queued values and exit; return false on a timeout."""
        self._is_stopping.set()
        self._has_values.set()
        self._writer_thread.join(within_s)
        return not self._writer_thread.is_alive()

    def put(self, key: bytes, text: bytes) -> None:
        """Queue metrics for writing, without blocking.

        ``key`` must be passed without its ``rrd/`` prefix, and ``text`` without its final NUL.
        """
        now_s = int(self._clock())
        if len(self._queue) < QUEUE_MAX:
            self._queue.append((key, text, now_s))
            if not self._has_values.is_set():
                self._has_values.set()
        elif now_s == self._overflow_s:  # even a suppressed log line costs more than a sample
            self._count_dropped()
        else:
            self._overflow_s = now_s
            self._drop("RRD files are being written too slowly", waiting=len(self._queue))

    def _run(self) -> None:
        self.pve_cluster_version = proxmox.log_installed_version()
        self._is_release_8 = proxmox.is_release_8(self.pve_cluster_version)
        while self._queue or not self._is_stopping.is_set():
            self._has_values.wait()
            self._is_stopping.wait(COLLECT_S)
            self._has_values.clear()
            while self._queue:
                count = min(len(self._queue), BATCH_MAX)
                self._write([self._queue.popleft() for _ in range(count)])
        self._rrdcached.close()

    def _write(self, values: Sequence[tuple[bytes, bytes, int]]) -> None:
        updates: list[tuple[bytes, str, str]] = []
        for key, text, queued_s in values:
            try:
                update = archive_update(key, text, queued_s)
                if self._is_release_8:
                    update = for_release_8(update)
                updates.append((key, self._files.prepare(update, queued_s), update.text))
            except Exception as error:
                self._count_failure(key, error)
        is_backing_off = time.monotonic() < self._retry_at_s
        together = [] if is_backing_off else [(path, fields) for _, path, fields in updates]
        accepted = self._rrdcached.update_all(together)
        for index, (key, path, fields) in enumerate(updates):
            if index in accepted:
                self.written += 1
            elif time.monotonic() < self._retry_at_s:
                self._count_dropped()
            else:
                try:
                    self._write_or_rewind(path, fields)
                    self.written += 1
                except Exception as error:
                    self._count_failure(key, error)

    def _count_failure(self, key: bytes, error: Exception) -> None:
        """Log and count the error with which writing a sample has failed."""
        name = key.decode(errors="backslashreplace")
        if isinstance(error, ProtocolError):
            self._refuse("RRD update error: unknown/wrong key or value", name, error)
        elif isinstance(error, TooOldError):  # two in one second, as after a guest migration
            log.debug(
                "ignored metrics that are not newer than the last update of their RRD file",
                key=name,
                reason=str(error),
            )
            self.refused += 1
        elif isinstance(error, FileRefusedError):
            self._refuse("RRD update error", name, error)
        elif isinstance(error, DirectoryMissingError):
            self._drop(
                "the directory for RRD files does not exist; create it, "
                "or specify another one with --rrd-dir",
                directory=str(error),
            )
        elif isinstance(error, NoRoomError):
            self._drop(
                "no room for more RRD files; remove the RRD files of deleted guests",
                reason=str(error),
                key=name,
            )
        elif isinstance(error, NoResponseError):
            self._retry_at_s = time.monotonic() + RETRY_S
            self._drop("rrdcached is not responding", reason=str(error))
        else:
            log.exception("unexpected error while writing metrics", key=name, exc_info=error)
            self.refused += 1

    def _write_or_rewind(self, path: str, text: str) -> None:
        """Write one sample, and repair its file if a sample from the future blocks it."""
        try:
            self._write_sample(path, text)
        except TooOldError as error:
            sample_s, last_s = times_of(error)
            ahead_s = last_s - sample_s
            if ahead_s <= SKEW_S_MAX:
                raise
            # A wrong clock on the sender, or one that is far behind here, must not erase a graph.
            is_plausible = abs(sample_s - self._clock()) <= SKEW_S_MAX and ahead_s <= FUTURE_S_MAX
            is_due = time.monotonic() >= self._rewound_s.get(path, -math.inf) + REWIND_PERIOD_S
            if not (is_plausible and is_due):
                raise FileRefusedError(
                    f"{path} has a sample dated {ahead_s} s after this one: check the clocks of "
                    "all nodes. If they are right, move that file aside and restart rrdcached"
                ) from error
            self._rewound_s[path] = time.monotonic()
            self._rrdcached.forget(path)
            kept = self._files.rewind(path, sample_s - 1)
            log.warning(
                "removed samples dated in the future from an RRD file: check the nodes' clocks",
                path=Path(path),
                ahead_s=ahead_s,
                kept=kept,
            )
            self._write_sample(path, text)

    def _write_sample(self, path: str, text: str) -> None:
        """Write one sample to its RRD file through rrdcached.

        If rrdcached is not running or refuses the file, write the sample directly with librrd.
        """
        try:
            self._update_cached(path, text)
        except TooOldError:
            raise
        except FileRefusedError:  # rrdcached may be unable to see or write the file
            self._rrdcached.flush(path)
            call_librrd("update", path, text)
        except NotRunningError:
            call_librrd("update", path, text)

    def _update_cached(self, path: str, text: str) -> None:
        """Send a value to rrdcached. If rrdcached stopped only recently, wait for it to restart."""
        while True:
            try:
                return self._rrdcached.update(path, text)
            except NotRunningError:
                if time.monotonic() >= self._rrdcached.answered_s + RESTART_S_MAX:
                    raise
            if self._is_stopping.wait(RESTART_POLL_S):
                raise NoResponseError(
                    "pmxcfs is shutting down and cannot wait for rrdcached to restart"
                )

    def _refuse(self, sentence: str, name: str, error: Exception) -> None:
        log.warning(sentence, key=name, reason=str(error))
        self.refused += 1

    def _drop(self, sentence: str, **facts: object) -> None:
        log.warning(f"discarding metrics: {sentence}", **facts)
        self._count_dropped()

    def _count_dropped(self) -> None:
        with self._lock:  # two threads update this counter
            self.dropped += 1
