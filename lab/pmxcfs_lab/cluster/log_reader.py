"""Waits for new lines in the logs of a node's daemons."""

import re
from collections import Counter

from pmxcfs_lab.cluster.observing import FOREIGN_LOG_LINE
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import POLL_S, wait_while
from pmxcfs_lab.provider import Provider, Service, on_all

Lines = Counter[tuple[str, str]]
"""How often each line occurs, by the name of its log and its text."""


class LogReader:
    """Tells new lines from old ones. It counts them, because a journal has no stable offsets."""

    def __init__(self) -> None:
        self._old: dict[str, Lines] = {}
        self._awaited: dict[tuple[str, re.Pattern[str]], Lines] = {}

    def mark(self, provider: Provider) -> None:
        """Let later waits ignore all lines that exist now."""
        self._old = on_all(provider.plan.names, lambda node: _read(provider, node))
        self._awaited.clear()

    def wait(
        self, provider: Provider, node: str, text: str | re.Pattern[str], within_s: float
    ) -> str:
        """Return a line with this text that is newer than the mark, and than the last such wait."""
        pattern = re.compile(re.escape(text)) if isinstance(text, str) else text
        if not isinstance(pattern, re.Pattern) or pattern.search(""):
            advice = "Pass a part of the line, or a pattern from re.compile that needs some text."
            raise LabError(f"{text!r} does not select any lines of a log.", advice)
        old = self._awaited.get((node, pattern), self._old.get(node, Lines()))
        matches: list[str] = []

        def reason() -> str | None:
            lines = _read(provider, node)
            new = [line for _, line in lines - old]
            matches.extend(filter(pattern.search, new))
            if matches:
                self._awaited[node, pattern] = lines | old
                return None
            if any(pattern.search(line) for _, line in old):
                return "only lines from before this test, or before the last such wait, match"
            return f"none of its {len(new)} new lines matches"

        hint = f"To read the logs, run `pmxcfs-lab logs {node}`."
        wait_while(reason, within_s, f"{node} did not log {text!r}", hint, every_s=2 * POLL_S)
        return matches[0]


def _read(provider: Provider, node: str) -> Lines:
    return Counter(
        (name, line)
        for name, path in provider.logs(node).items()
        if name.startswith(tuple(Service))
        for line in path.read_text(errors="replace").split("\n")[:-1]  # only whole lines
        if not FOREIGN_LOG_LINE.match(line)
    )
