"""Waits for new lines in the logs of a node's daemons, and of the user's programs."""

import hashlib
import json
import os
import re
from collections import Counter
from pathlib import Path

from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.cluster.observing import FOREIGN_LOG_LINE
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import POLL_S, wait_while
from pmxcfs_lab.host.record import Layout
from pmxcfs_lab.node.log_stamps import without_stamps
from pmxcfs_lab.provider import Provider, Service, on_all

Lines = Counter[tuple[str, str]]
"""How often each line occurs, by the name of its log and its text."""


class LogReader:
    """Tells new lines from old ones. It counts them, because a journal has no stable offsets."""

    def __init__(self) -> None:
        self._seen: dict[str, Lines] = {}  # by node, and by node and awaited pattern

    def mark(self, provider: Provider) -> None:
        """Let later waits ignore all lines that exist now."""
        self._forget()
        on_all(provider.plan.names, lambda node: self._store(node, _read(provider, node)))

    def wait(
        self,
        provider: Provider,
        node: str,
        text: str | re.Pattern[str],
        within_s: float,
        service: str | None = None,
    ) -> str:
        """Return a line with this text that is newer than the mark, and than the last such wait."""
        pattern = re.compile(re.escape(text)) if isinstance(text, str) else text
        if not isinstance(pattern, re.Pattern) or pattern.search(""):
            advice = (
                "Pass a part of the line, or a pattern from re.compile that does not match the "
                "empty string."
            )
            raise LabError(f"{text!r} does not select any lines of a log.", advice)
        chosen = own_services.choose(provider, node, service or tuple(Service))
        titles = "|".join([f"{name}.*" for name in chosen.daemons] or [f"service-{service}"])
        key = f"{node} {service} {pattern.flags} {pattern.pattern}"
        old = _only(titles, self._load(key) or self._load(node))
        matches: list[str] = []

        def reason() -> str | None:
            state = (
                own_services.states(provider, node).get(str(service), "") if chosen.programs else ""
            )
            lines = _only(titles, _read(provider, node))
            new = [line for _, line in lines - old]
            matches.extend(filter(pattern.search, new))
            if matches:
                self._store(key, lines | old)
                return None
            if state.startswith("exited"):
                exits = own_services.unexpected_exits(provider)
                said = [str(each) for each in exits if (each.node, each.name) == (node, service)]
                why = said[-1] if said else f'"{service}" has {state}.'
                raise LabError(f"{node} will not log {text!r}. {why}")
            if any(pattern.search(line) for _, line in old):
                return "only lines from before this test, or before the last such wait, match"
            return f"none of its {len(new)} new lines matches"

        hint = f"To read the logs, run `pmxcfs-lab logs {node}`."
        wait_while(reason, within_s, f"{node} did not log {text!r}", hint, every_s=2 * POLL_S)
        return matches[0]

    def _load(self, key: str) -> Lines:
        return self._seen.get(key, Lines())

    def _store(self, key: str, lines: Lines) -> None:
        self._seen[key] = lines

    def _forget(self) -> None:
        self._seen.clear()


class StoredLogReader(LogReader):
    """Keeps its marks in files, for the command line: there, each wait is a new process."""

    def __init__(self, layout: Layout) -> None:
        self._folder = layout.run

    def _load(self, key: str) -> Lines:
        path = self._path(key)
        return Counter(map(tuple, json.loads(path.read_text()) if path.exists() else ()))

    def _store(self, key: str, lines: Lines) -> None:
        new = self._path(key).with_suffix(f".{os.getpid()}")
        new.write_text(json.dumps(list(lines.elements())))
        new.rename(self._path(key))

    def _forget(self) -> None:
        for path in self._folder.glob("*.log-mark"):
            path.unlink()

    def _path(self, key: str) -> Path:
        return self._folder / f"{hashlib.sha256(os.fsencode(key)).hexdigest()}.log-mark"


def _only(titles: str, lines: Lines) -> Lines:
    """Return the lines of the logs whose names match a pattern."""
    return Counter({line: count for line, count in lines.items() if re.fullmatch(titles, line[0])})


def _read(provider: Provider, node: str) -> Lines:
    return Counter(
        (name, line)
        for name, path in provider.logs(node).items()
        if name.startswith((*Service, "service-"))
        for line in without_stamps(path.read_text(errors="replace")).split("\n")[:-1]  # whole lines
        if not FOREIGN_LOG_LINE.match(line)
    )
