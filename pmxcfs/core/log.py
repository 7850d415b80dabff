"""Structured logging for all parts of the daemon: a message with key=value details.

    log = get_logger("dcdb")
    log.warning("leaving the group", reason="no state", node_id=3)

``process/logging.py`` decides where log lines are written, and which ones are suppressed.
"""

import logging
import sys
from traceback import format_exception

IDENTIFIER = "pmxcfs"
NOTICE = logging.INFO + 5
logging.addLevelName(NOTICE, "NOTICE")


class Logger:
    """A logger for one domain: a subsystem of the daemon, named as in the C daemon."""

    def __init__(self, domain: str) -> None:
        self._logger = logging.getLogger(f"{IDENTIFIER}.{domain}")

    def debug(self, sentence: str, **facts: object) -> None:
        """Log details for debugging."""
        self._log(logging.DEBUG, sentence, facts)

    def info(self, sentence: str, **facts: object) -> None:
        """Log a normal event."""
        self._log(logging.INFO, sentence, facts)

    def notice(self, sentence: str, **facts: object) -> None:
        """Log an event with the C daemon's phrase and priority, which scripts search for."""
        self._log(NOTICE, sentence, facts)

    def warning(self, sentence: str, **facts: object) -> None:
        """Log something that an operator should look at."""
        self._log(logging.WARNING, sentence, facts)

    def error(self, sentence: str, **facts: object) -> None:
        """Log a failure; ``exc_info`` is an exception whose traceback is logged too."""
        self._log(logging.ERROR, sentence, facts)

    def critical(self, sentence: str, **facts: object) -> None:
        """Log a failure that stops the daemon or loses data. Accepts ``exc_info``."""
        self._log(logging.CRITICAL, sentence, facts)

    def exception(self, sentence: str, **facts: object) -> None:
        """Log an error with the traceback of the current exception."""
        self._log(logging.ERROR, sentence, {"exc_info": sys.exception(), **facts})

    def _log(self, level: int, sentence: str, facts: dict[str, object]) -> None:
        if not self._logger.isEnabledFor(level):
            return
        error = facts.pop("exc_info", None)
        traceback = "".join(format_exception(error)) if isinstance(error, BaseException) else ""
        extra = {"facts": facts, "traceback": traceback.rstrip("\n")}
        self._logger.log(level, sentence, extra=extra)


def get_logger(domain: str = "main") -> Logger:
    """Return the logger for a subsystem of the daemon; log lines show its name, ``domain``."""
    return Logger(domain)
