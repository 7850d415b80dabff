"""Logging: line format, destinations, suppression of repeats, and non-blocking output."""

import json
import logging
import os
import socket
import threading
from pathlib import Path

import pytest

from pmxcfs.core.log import get_logger
from pmxcfs.daemon.process import logging as logs
from pmxcfs.daemon.process.logging import (
    LINES_MAX,
    MESSAGES_MAX,
    PERIOD_S,
    QUEUE_MAX,
    TEXT_MAX,
    LogOutput,
    RepeatLimiter,
    is_journal,
    journal_datagrams,
    line_of,
    syslog_datagrams,
    to_socket,
)


@pytest.fixture(autouse=True)
def logging_restored():
    logger = logging.getLogger("pmxcfs")
    before = logger.handlers, logger.propagate, logger.level
    yield
    logger.handlers, logger.propagate = before[:2]
    logger.setLevel(before[2])


@pytest.fixture
def written(capsys):
    """Return a function that returns the standard error output since its previous call."""

    def written():
        logs.flush()
        return capsys.readouterr().err

    return written


def event(
    sentence="it happened",
    level=logging.WARNING,
    traceback="",
    **facts,
):
    extra = {"facts": facts, "traceback": traceback}
    logger = logging.getLogger("pmxcfs.dcdb")
    return logger.makeRecord(logger.name, level, "", 0, sentence, (), None, extra=extra)


def test_log_line_has_domain_priority_message_and_fields(written):
    logs.configure(debug=False)
    get_logger("dcdb").warning("leaving the group", reason="no state", node_id=3)
    get_logger("main").critical("over: 100 %s")
    assert written() == (
        "[dcdb] warning: leaving the group (reason=no state node_id=3)\n[main] crit: over: 100 %s\n"
    )


def test_an_exception_is_logged_with_its_traceback(written):
    logs.configure(debug=False)
    try:
        int("broken")
    except ValueError:
        get_logger("main").exception("a task failed")
    text = written()
    assert text.startswith("[main] error: a task failed\nTraceback")
    assert "ValueError: invalid literal" in text


def test_untrusted_values_are_escaped_and_truncated(
    written,
):
    line = line_of(event(text="a\n[main] crit: forged\x1b[2J\udcff"))
    assert line.isprintable()
    assert line.startswith("[dcdb] warning: it happened (text=a\\n[main] crit: forged\\x1b[2J")
    logs.configure(debug=False)
    get_logger("main").info("it said", text="x" * 10 * TEXT_MAX)
    assert len(written()) < TEXT_MAX + 100


class Limited:
    """A rate limiter with a manual clock, and the lines that it lets through."""

    def __init__(self):
        self.now_s = 0.0
        self.lines = []
        self.limiter = RepeatLimiter([self], lambda: self.now_s)

    def put(self, record):
        self.lines.append(line_of(record))

    def flush(self):
        pass

    def log(self, count, sentence="it happened", level=logging.WARNING):
        for number in range(count):
            self.limiter.handle(event(sentence, level, number=number))


def test_repeated_messages_are_suppressed_and_counted_after_the_period():
    limited = Limited()
    limited.log(LINES_MAX + 5)
    assert len(limited.lines) == LINES_MAX
    limited.log(1, "something else")
    limited.now_s = PERIOD_S
    limited.limiter.log_suppressed()
    assert limited.lines[LINES_MAX:] == [
        "[dcdb] warning: something else (number=0)",
        "[dcdb] warning: it happened ... repeated 5 times in 60 s (number=24)",
    ]
    limited.log(1)
    assert limited.lines[-1] == "[dcdb] warning: it happened (number=0)"


def test_due_repeat_count_is_logged_before_the_next_line_and_on_close():
    limited = Limited()
    limited.log(LINES_MAX + 1)
    limited.now_s = PERIOD_S + 10
    limited.log(1, "next")
    assert limited.lines[-2:] == [
        f"[dcdb] warning: it happened ... repeated 1 times in 70 s (number={LINES_MAX})",
        "[dcdb] warning: next (number=0)",
    ]
    limited.log(LINES_MAX + 2)
    limited.limiter.close()
    assert "repeated 2 times in 0 s" in limited.lines[-1]


@pytest.mark.parametrize("level", [logging.DEBUG, logging.CRITICAL])
def test_debug_and_critical_messages_are_never_suppressed(level):
    limited = Limited()
    limited.log(3 * LINES_MAX, level=level)
    assert len(limited.lines) == 3 * LINES_MAX


def test_oldest_repeat_count_is_flushed_when_the_table_is_full():
    limited = Limited()
    limited.log(LINES_MAX + 1, "first")
    for number in range(MESSAGES_MAX):
        limited.log(1, f"sentence {number}")
    assert sum("first ... repeated 1 times" in line for line in limited.lines) == 1


def test_flush_after_close_does_not_block(monkeypatch):
    """``logging`` flushes once more when the process ends."""
    lines = []
    limiter = RepeatLimiter([LogOutput(lines.append)])
    limiter.handle(event("last"))
    limiter.close()
    limiter.handle(event("too late"))
    monkeypatch.setattr(logs, "FLUSH_S_MAX", 1000)
    flushing = threading.Thread(target=limiter.flush, daemon=True)
    flushing.start()
    flushing.join(10)
    assert not flushing.is_alive()
    assert [line.msg for line in lines] == ["last"]


def test_blocked_log_output_drops_lines_instead_of_blocking():
    lines = []
    goes_on = threading.Event()

    def write(record):
        goes_on.wait()
        lines.append(line_of(record))

    outlet = LogOutput(write)
    for number in range(QUEUE_MAX + 100):
        outlet.put(event(number=number))
    goes_on.set()
    outlet.flush()
    outlet.put(event("back"))
    outlet.flush()
    (lost,) = [line for line in lines if "log lines were dropped" in line]
    assert len(lines) - 2 + int(lost.partition("count=")[2][:-1]) == QUEUE_MAX + 100
    assert lines[-1] == "[dcdb] warning: back"


def fields_of(datagram):
    """Parse a message in journald's native protocol."""
    fields = {}
    while datagram:
        head, _, rest = datagram.partition(b"\n")
        name, is_plain, value = head.partition(b"=")
        if not is_plain:
            size = int.from_bytes(rest[:8], "little")
            value, rest = rest[8 : 8 + size], rest[9 + size :]
        fields[name.decode()] = value.decode()
        datagram = rest
    return fields


@pytest.fixture
def listen(tmp_path):
    """A function that makes a datagram socket at tmp_path/socket."""
    made = []

    def listen():
        (tmp_path / "socket").unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        listener.bind(str(tmp_path / "socket"))
        listener.settimeout(10)
        made.append(listener)
        return listener

    yield listen
    for listener in made:
        listener.close()


def test_journal_receives_structured_fields(tmp_path, listen):
    listener, write = listen(), to_socket(tmp_path / "socket", journal_datagrams)
    facts = {"node-id": 3, "größe": 1, "text": "a\nb"}
    write(event("it broke", logging.ERROR, "T\nE", **facts))
    assert fields_of(listener.recv(65_536)) == {
        "MESSAGE": "[dcdb] error: it broke (node-id=3 größe=1 text=a\\nb)\nT\nE",
        "PRIORITY": "3",
        "SYSLOG_FACILITY": "3",
        "SYSLOG_IDENTIFIER": "pmxcfs",
        "SYSLOG_PID": str(os.getpid()),
        "PMXCFS_DOMAIN": "dcdb",
        "PMXCFS_SENTENCE": "it broke",
        "PMXCFS_NODE_ID": "3",
        "PMXCFS_GR_SSE": "1",
        "PMXCFS_TEXT": "a\nb",
    }


def test_syslog_gets_one_datagram_per_line_with_priority_and_name(tmp_path, listen):
    listener, write = listen(), to_socket(tmp_path / "socket", syslog_datagrams)
    write(event("lost quorum", traceback="Traceback"))
    text = listener.recv(65_536).decode()
    assert text.startswith("<28>")
    assert text.endswith(f" pmxcfs[{os.getpid()}]: [dcdb] warning: lost quorum")
    assert listener.recv(65_536).endswith(b": Traceback")


def test_restarted_log_receives_new_lines_and_a_notice_of_lost_ones(tmp_path, listen):
    outlet = LogOutput(to_socket(tmp_path / "socket", journal_datagrams))
    outlet.put(event("nobody is there"))
    outlet.flush()
    listener = listen()
    outlet.put(event("after its restart"))
    sentences = [fields_of(listener.recv(65_536))["PMXCFS_SENTENCE"] for _ in range(2)]
    assert sentences == [
        "log lines were dropped, because the log output was blocked or closed",
        "after its restart",
    ]


def test_standard_error_that_leads_to_the_journal_is_recognised(
    monkeypatch,
):
    reader, writer = os.pipe()
    seen = os.fstat(writer)
    monkeypatch.setenv("JOURNAL_STREAM", f"{seen.st_dev}:{seen.st_ino}")
    assert is_journal(writer)
    os.close(writer)
    assert not is_journal(writer)
    os.close(reader)


def test_background_daemon_logs_to_the_host_log(
    monkeypatch,
    tmp_path,
    listen,
    written,
):
    listener = listen()
    monkeypatch.setattr(logs, "JOURNAL_SOCKET", tmp_path / "none")
    monkeypatch.setattr(logs, "SYSLOG_SOCKET", tmp_path / "socket")
    logs.configure(debug=False, is_foreground=False)
    get_logger("main").info("ready")
    assert listener.recv(65_536).endswith(b": [main] info: ready")
    assert written() == "[main] info: ready\n"
    monkeypatch.setattr(logs, "JOURNAL_SOCKET", tmp_path / "socket")
    logs.configure(debug=False, is_foreground=False)
    get_logger("main").info("ready")
    assert fields_of(listener.recv(65_536))["MESSAGE"] == "[main] info: ready"


def test_json_format_has_one_line_per_event_with_separate_fields(written):
    logs.configure(debug=False, is_json=True)
    get_logger("status").info("joined", members=3, group="a\nb", path=Path("/x"))
    value = json.loads(written())
    assert isinstance(value.pop("time"), float)
    assert value == {
        "priority": "info",
        "domain": "status",
        "message": "joined",
        "facts": {"members": 3, "group": "a\nb", "path": "/x"},
    }


def test_debug_lines_appear_only_while_the_switch_is_on(written):
    logs.configure(debug=False)
    log = get_logger("status")
    log.debug("first")
    logs.set_debug(True)
    log.debug("second")
    assert written().endswith("(on=True)\n[status] debug: second\n")
