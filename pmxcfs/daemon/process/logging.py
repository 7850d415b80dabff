"""The daemon's log, with lines like ``[domain] priority: message (key=value ...)``.

All modules log with ``log.get_logger(DOMAIN)``, which passes each event to ``logging``. Lines go to
standard error, the journal or syslog. Each of these outputs has a queue and a thread. If an output
hangs, its lines are dropped and counted, and the daemon never waits.

Source: docs/administration.md, "Read the log", and
https://systemd.io/JOURNAL_NATIVE_PROTOCOL/
"""

import copy
import json
import logging
import os
import queue
import re
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from pmxcfs.core.log import IDENTIFIER, NOTICE, get_logger

PRIORITIES = {
    logging.DEBUG: ("debug", 7),
    logging.INFO: ("info", 6),
    NOTICE: ("notice", 5),
    logging.WARNING: ("warning", 4),
    logging.ERROR: ("error", 3),
    logging.CRITICAL: ("crit", 2),
}
"""Maps each log level to its name in the C daemon's log, and to its syslog priority."""

TEXT_MAX = 8192
"""The maximum length of a string in a log event, which may come from other nodes or clients."""

LINES_MAX = 20
PERIOD_S = 60.0
"""At most ``LINES_MAX`` lines with the same message are logged in this time."""

MESSAGES_MAX = 256
"""How many different messages the rate limiter tracks at a time; the oldest is evicted first."""

QUEUE_MAX = 4096
FLUSH_S_MAX = 1.0

JOURNAL_SOCKET = Path("/run/systemd/journal/socket")
SYSLOG_SOCKET = Path("/dev/log")

_PARENT = logging.getLogger(IDENTIFIER)
_STDERR = 2
_FACILITY_DAEMON = 3
_UNCOUNTED = (logging.DEBUG, logging.CRITICAL)  # these levels are never rate-limited
_INVALID_FIELD_CHARACTERS = re.compile(r"[^A-Z0-9_]")
_DROPPED_MESSAGE = "log lines were dropped, because the log output was blocked or closed"

Write = Callable[[logging.LogRecord], object]


def is_debug_on() -> bool:
    """Whether debug logging is enabled."""
    return _PARENT.level == logging.DEBUG


def set_debug(is_on: bool) -> None:
    """Turn debug logging on or off at runtime, and log the change."""
    _PARENT.setLevel(logging.DEBUG if is_on else logging.INFO)
    get_logger("main").info("debug logging was switched", on=is_on)


def configure(*, debug: bool, is_foreground: bool = True, is_json: bool = False) -> None:
    """Configure where this process logs to, and in which format.

    Lines go to standard error, as plain text by default. If standard error is connected to the
    systemd journal, plain text is sent through the journal's own socket instead.

    Args:
        is_foreground: if false, always log to the journal (or syslog) as well.
        is_json: write each line to standard error as a JSON object, instead of plain text.
    """
    accepting = logging.getLogger("trio.serve_listeners")
    accepting.handlers = [_AcceptErrorHandler()]
    accepting.propagate = False
    destinations = _destinations(is_foreground=is_foreground, is_json=is_json)
    _PARENT.handlers = [RepeatLimiter([LogOutput(each) for each in destinations])]
    _PARENT.propagate = False
    _PARENT.setLevel(logging.DEBUG if debug else logging.INFO)


def log_suppressed_counts() -> None:
    """Log how many repeated messages the rate limit has suppressed; call this periodically."""
    for handler in _PARENT.handlers:
        if isinstance(handler, RepeatLimiter):
            handler.log_suppressed()


def flush() -> None:
    """Wait until all queued log lines are written, up to a timeout."""
    for handler in _PARENT.handlers:
        handler.flush()


class _AcceptErrorHandler(logging.Handler):
    """Logs one line when a socket cannot accept clients, instead of trio's many tracebacks."""

    def emit(self, record: logging.LogRecord) -> None:
        """Log a one-line warning in place of ``record``, trio's report of a failed ``accept()``.

        Trio reports this when the daemon runs out of descriptors or memory.
        """
        reason = record.exc_info[1] if record.exc_info else record.getMessage()
        get_logger("main").warning(
            "temporarily unable to accept connections on a listening socket", reason=str(reason)
        )


# Rate limiting.


@dataclass(slots=True)
class _Period:
    began_s: float
    last: logging.LogRecord
    count: int = 0


class RepeatLimiter(logging.Handler):
    """Rate-limits identical messages, and logs afterwards how many were suppressed.

    Messages count as identical regardless of their key=value details, since those vary, and some
    are supplied by other nodes and clients.
    """

    def __init__(
        self, outputs: Sequence["LogOutput"], clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__()
        self._outputs = outputs
        self._clock = clock
        self._periods: dict[tuple[str, int, str], _Period] = {}  # oldest first

    def emit(self, record: logging.LogRecord) -> None:
        """Forward a record to the outputs, unless its message has exceeded the rate limit."""
        record.facts = {name: _snapshot(fact) for name, fact in _facts_of(record).items()}
        self.log_suppressed()
        if record.levelno in _UNCOUNTED:
            self._forward(record)
            return
        key = record.name, record.levelno, record.msg
        if key not in self._periods:
            if len(self._periods) >= MESSAGES_MAX:
                self._end(next(iter(self._periods)))
            self._periods[key] = _Period(self._clock(), record)
        period = self._periods[key]
        period.count += 1
        period.last = record
        if period.count <= LINES_MAX:
            self._forward(record)

    def log_suppressed(self, *, is_end: bool = False) -> None:
        """Log the number of suppressed messages for each rate-limit interval that has ended.

        With ``is_end``, the intervals that are still running are ended and logged too.
        """
        self.acquire()
        try:
            while self._periods:
                key, period = next(iter(self._periods.items()))
                if self._clock() - period.began_s < PERIOD_S and not is_end:
                    return
                self._end(key)
        finally:
            self.release()

    def flush(self) -> None:
        """Wait until all log outputs have written their queued lines, up to a timeout."""
        for output in self._outputs:
            output.flush()

    def close(self) -> None:
        """Log the last counts of suppressed messages, and disable the outputs; called at exit."""
        self.log_suppressed(is_end=True)
        self.flush()
        self._outputs = ()  # Python aborts if a thread writes to standard error while it exits
        super().close()

    def _end(self, key: tuple[str, int, str]) -> None:
        period = self._periods.pop(key)
        suppressed = period.count - LINES_MAX
        if suppressed > 0:
            passed_s = round(self._clock() - period.began_s)
            record = copy.copy(period.last)
            record.msg = f"{record.msg} ... repeated {suppressed} times in {passed_s} s"
            record.traceback = ""
            self._forward(record)

    def _forward(self, record: logging.LogRecord) -> None:
        for output in self._outputs:
            output.put(record)


class LogOutput:
    """A log destination with its own queue and thread, so that logging never blocks the daemon.

    Lines that cannot be queued or written are dropped and counted.
    """

    def __init__(self, write: Write) -> None:
        self._write = write
        self._lost = 0
        self._counting = threading.Lock()
        self._queue = queue.Queue[logging.LogRecord | threading.Event](QUEUE_MAX)
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def put(self, record: logging.LogRecord) -> None:
        """Queue a log line, or count it as dropped if that fails. Never blocks or raises."""
        try:
            self._queue.put_nowait(record)
        except queue.Full:
            self._count(1)

    def flush(self) -> None:
        """Wait until the queued log lines of this output are written, up to a timeout."""
        written = threading.Event()
        with suppress(queue.Full):
            self._queue.put(written, timeout=FLUSH_S_MAX)
            written.wait(FLUSH_S_MAX)

    def _run(self) -> None:
        while True:
            item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
                continue
            try:
                if lost := self._lost:
                    self._write(_dropped_lines_record(lost))
                    self._count(-lost)
                self._write(item)
            except (OSError, ValueError):  # the target is gone or closed
                self._count(1)

    def _count(self, lost: int) -> None:
        with self._counting:
            self._lost += lost


def _dropped_lines_record(count: int) -> logging.LogRecord:
    facts = {"facts": {"count": count}}
    return _PARENT.makeRecord(
        f"{IDENTIFIER}.main", logging.WARNING, "", 0, _DROPPED_MESSAGE, (), None, extra=facts
    )


# Formats and targets.


def line_of(record: logging.LogRecord) -> str:
    """Format a log record as the C daemon does, always on one line."""
    facts = " ".join(f"{key}={value}" for key, value in _facts_of(record).items())
    sentence = f"{record.msg} ({facts})" if facts else str(record.msg)
    if not sentence.isprintable():  # it could start another line, or control a terminal
        sentence = "".join(each if each.isprintable() else _escape(each) for each in sentence)
    return f"[{_domain_of(record)}] {PRIORITIES[record.levelno][0]}: {sentence}"


def text_of(record: logging.LogRecord) -> str:
    """Format a log record as a line, followed by its traceback if it has one."""
    traceback = _traceback_of(record)
    return f"{line_of(record)}\n{traceback}" if traceback else line_of(record)


def json_of(record: logging.LogRecord) -> str:
    """Format a log record as one line of JSON."""
    value = {
        "time": round(record.created, 6),
        "priority": PRIORITIES[record.levelno][0],
        "domain": _domain_of(record),
        "message": record.msg,
        "facts": _facts_of(record),
    }
    if traceback := _traceback_of(record):
        value["traceback"] = traceback
    return json.dumps(value)


def journal_datagrams(record: logging.LogRecord) -> Iterable[bytes]:
    """Format a log record for the journal; each key=value detail becomes a PMXCFS_* field."""
    fields = {_field_name(name): str(fact) for name, fact in _facts_of(record).items()}
    fields |= {
        "MESSAGE": text_of(record),
        "PRIORITY": str(PRIORITIES[record.levelno][1]),
        "SYSLOG_FACILITY": str(_FACILITY_DAEMON),
        "SYSLOG_IDENTIFIER": IDENTIFIER,
        "SYSLOG_PID": str(os.getpid()),
        "PMXCFS_DOMAIN": _domain_of(record),
        "PMXCFS_SENTENCE": str(record.msg),
    }
    yield b"".join(_field(name, value) for name, value in fields.items())


def syslog_datagrams(record: logging.LogRecord) -> Iterable[bytes]:
    """Format a log record for syslog, with a datagram for each line."""
    number = _FACILITY_DAEMON * 8 + PRIORITIES[record.levelno][1]
    moment = time.strftime("%b %e %H:%M:%S", time.localtime(record.created))
    for line in text_of(record).splitlines():
        text = f"<{number}>{moment} {IDENTIFIER}[{os.getpid()}]: {line[:TEXT_MAX]}"
        yield text.encode(errors="backslashreplace")


def to_stream(stream: TextIO, formatter: Callable[[logging.LogRecord], str]) -> Write:
    """Return a function that formats a log record, and writes it to a stream as a line."""

    def write(record: logging.LogRecord) -> None:
        stream.write(f"{formatter(record)}\n")
        stream.flush()

    return write


def to_socket(path: Path, formatter: Callable[[logging.LogRecord], Iterable[bytes]]) -> Write:
    """Return a function that sends a log record to the unix datagram socket at ``path``.

    ``formatter`` formats the record. Each record uses a new socket, so that logging continues after
    journald or syslog is restarted.
    """

    def write(record: logging.LogRecord) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            for datagram in formatter(record):
                connection.sendto(datagram, str(path))

    return write


def is_journal(descriptor: int) -> bool:
    """Whether a descriptor is connected to the journal, as in a systemd unit."""
    try:
        seen = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{seen.st_dev}:{seen.st_ino}"


def _destinations(*, is_foreground: bool, is_json: bool) -> list[Write]:
    if is_journal(_STDERR) and not is_json:
        return [_host_log()]
    here = [] if sys.stderr is None else [to_stream(sys.stderr, json_of if is_json else text_of)]
    return here if is_foreground else [*here, _host_log()]


def _host_log() -> Write:
    """Return a function that writes to the journal, or to syslog if there is no journal."""
    if JOURNAL_SOCKET.exists():
        return to_socket(JOURNAL_SOCKET, journal_datagrams)
    return to_socket(SYSLOG_SOCKET, syslog_datagrams)


def _domain_of(record: logging.LogRecord) -> str:
    return record.name.removeprefix(f"{IDENTIFIER}.")


def _facts_of(record: logging.LogRecord) -> dict[str, object]:
    return getattr(record, "facts", {})


def _snapshot(fact: object) -> object:
    """Return an immutable copy of the value in a log message's key=value pair.

    Numbers and None are returned as they are. Anything else becomes a string, truncated if it is
    long. The copy is needed because another thread writes the log line later.
    """
    if isinstance(fact, bool | int | float | None):
        return fact
    text = str(fact)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}..."


def _traceback_of(record: logging.LogRecord) -> str:
    return getattr(record, "traceback", "")


def _escape(letter: str) -> str:
    return letter.encode("unicode_escape").decode()


def _field_name(fact: str) -> str:
    return "PMXCFS_" + _INVALID_FIELD_CHARACTERS.sub("_", fact.upper())[:50]


def _field(name: str, value: str) -> bytes:
    data = value.encode(errors="backslashreplace")
    if b"\n" not in data:
        return name.encode() + b"=" + data + b"\n"
    return name.encode() + b"\n" + len(data).to_bytes(8, "little") + data + b"\n"
