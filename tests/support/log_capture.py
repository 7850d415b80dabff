"""Captures the daemon's log records in a test, or disables logging."""

import logging
from contextlib import contextmanager
from typing import Any

from pmxcfs.core.log import IDENTIFIER

Line = dict[str, Any]


class _Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        level = record.levelname.lower()
        facts = getattr(record, "facts", {})
        self.lines.append({"event": record.msg, "log_level": level, **facts})


@contextmanager
def capture_logs():
    """Yield the records logged in the block, each with its event, log_level and other fields."""
    logger, handler = logging.getLogger(IDENTIFIER), _Lines()
    before = logger.handlers, logger.level, logger.propagate, logger.disabled
    logger.handlers, logger.propagate, logger.disabled = [handler], False, False
    logger.setLevel(logging.DEBUG)
    try:
        yield handler.lines
    finally:
        logger.handlers, _, logger.propagate, logger.disabled = before
        logger.setLevel(before[1])


def be_quiet(is_quiet=True):
    """Disable logging, which would take more time than the code under test."""
    logging.getLogger(IDENTIFIER).setLevel(logging.CRITICAL + 1 if is_quiet else logging.NOTSET)
