"""Reads the cluster log from the C daemon's ``.clusterlog``."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, Final

from pmxcfs.core.options import MOUNTPOINT, RUN_DIR
from pmxcfs.core.terminal.output import notes
from pmxcfs.tools.system.client import ANSWER_WAIT_S_MAX, UnreachableError
from pmxcfs.tools.system.worker import Worker

ENTRIES_MAX: Final = 50
PERIOD_S: Final = 0.5

_ENTRY: Final = re.compile(
    r'(?m)^\{"uid": (?P<uid>\d+), "time": (?P<time>\d+), "pri": (?P<pri>\d+), '
    r'"tag": "(?P<tag>.*?)", "pid": (?P<pid>\d+), "node": "(?P<node>.*?)", '
    r'"user": "(?P<user>.*?)", "msg": "(?P<msg>.*)"\},?$'
)


def entries(count: int, *, is_followed: bool) -> Iterator[dict[str, Any]]:
    """Yield the last entries, oldest first. Raise UnreachableError if the mount does not answer."""
    known: list[dict[str, Any]] | None = None
    with closing(Worker(MOUNTPOINT, ANSWER_WAIT_S_MAX)) as worker:
        while True:
            try:
                listed = parse(worker.call((MOUNTPOINT / ".clusterlog").read_bytes))
            except OSError as error:
                cause = None if isinstance(error, TimeoutError) else error
                failure = f"cannot read the cluster log: {error.strerror}"
                raise UnreachableError(RUN_DIR, failure, cause) from None
            news = listed[:count] if known is None else [x for x in listed if x not in known]
            if len(news) == ENTRIES_MAX and (known is not None or count > ENTRIES_MAX):
                notes.print(f"Entries may be missing: the C daemon shows its last {ENTRIES_MAX}.")
            yield from reversed(news)
            if not is_followed:
                return
            known = listed
            time.sleep(PERIOD_S)


def parse(content: bytes) -> list[dict[str, Any]]:
    """Return the file's entries. It is not always JSON, since some characters are not escaped."""
    return [
        {key: _value(key, text) for key, text in entry.groupdict().items()}
        for entry in _ENTRY.finditer(content.decode(errors="replace"))
    ]


def _value(key: str, text: str) -> object:
    with suppress(ValueError):
        return int(text) if key in ("uid", "time", "pri", "pid") else json.loads(f'"{text}"')
    return text
