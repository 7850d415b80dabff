"""Guesses from pveproxy's access log which user of the web interface has made a change."""

import re
from contextlib import suppress
from datetime import datetime
from pathlib import Path

ACCESS_LOG = Path("/var/log/pveproxy/access.log")

REQUEST_S_MAX = 2
"""The longest expected delay between a change and pveproxy's log line for its request."""

_TAIL_BYTES = 256 * 1024
_REQUEST = re.compile(
    rb'^\S+ \S+ ([^-\s]\S*) \[([^]\n]+)\] "(?:POST|PUT|DELETE) [^"\n]*" [^4]', re.MULTILINE
)
"""Matches the log line of a write request, unless it was refused with a 4xx status."""


def web_user(time_s: float, log: Path = ACCESS_LOG) -> str | None:
    """Return the web interface users who may have made a change at ``time_s``; None if none.

    They are the users whose write requests pveproxy logged within ``REQUEST_S_MAX`` after that
    time. Several names are joined with " or ".
    """
    users = set()
    for path in (log.with_name(f"{log.name}.1"), log):
        with suppress(OSError), path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - _TAIL_BYTES))
            for user, written in _REQUEST.findall(file.read()):
                with suppress(ValueError):
                    at_s = datetime.strptime(written.decode(), "%d/%m/%Y:%H:%M:%S %z").timestamp()
                    if int(time_s) <= at_s <= time_s + REQUEST_S_MAX:
                        users.add(user.decode(errors="replace"))
    return " or ".join(sorted(users)) or None
