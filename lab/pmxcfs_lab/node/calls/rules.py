"""Decides what happens to a system call on /etc/pve: it fails, loses its result, or waits."""

import errno
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from random import Random
from typing import Literal

from pmxcfs_lab.node.calls import LOG
from pmxcfs_lab.node.calls.decoding import Access, Decoder, in_tree
from pmxcfs_lab.node.calls.threads import Architecture, Thread
from pmxcfs_lab.node.calls.tracer import Work, names_of
from pmxcfs_lab.node.log_stamps import now
from pmxcfs_lab.node.paths import AGENT_FOLDER

Effect = Literal["fail", "lose_result", "hold_before", "hold_after", "unlock"]

OUTCOMES: dict[Effect, str] = {
    "fail": "failed with {error}, without effect",
    "lose_result": "took effect, and returned {error}",
    "hold_before": "is held before it runs",
    "hold_after": "has run, and is held",
    "unlock": "asked to free the lock",
}

STATUS_FILES = (".version", ".members", ".vmlist", ".rrd", ".clusterlog", ".debug")
"""No wildcard matches these, since the lab's own commands read them."""

HITS_KEPT = 1000


@dataclass(slots=True)
class Rule:
    """Selects calls, and says what happens to them."""

    key: str
    effect: Effect
    operation: str
    path: str  # a pattern
    program: str = ""
    skip: int = 0
    times: int = 0  # 0 for no limit
    share: float = 1.0
    error: str = "EIO"
    command: Sequence[str] = ()  # for "unlock": frees the lock
    matched: int = 0
    hits: list[dict[str, object]] = field(default_factory=list)

    chance: Random = field(init=False)

    def __post_init__(self) -> None:
        self.chance = Random(self.key)

    @property
    def is_spent(self) -> bool:
        """Whether the rule affects no further call."""
        return self.times != 0 and self.matched >= self.skip + self.times

    def selects(self, access: Access, thread: Thread) -> bool:
        """Whether the rule is about this access."""
        if self.effect == "unlock":
            is_operation = access.is_unlock_request
        elif self.operation == "change":
            is_operation = access.is_change
        else:
            is_operation = access.operation == self.operation
        pattern = in_tree(self.path)
        is_path = access.path == pattern or (
            access.path not in STATUS_FILES and fnmatchcase(access.path, pattern)
        )
        return (
            is_operation and is_path and (not self.program or self.program in names_of(thread.pid))
        )

    def record(self, access: Access, thread: Thread) -> None:
        """Note that the rule has hit a call."""
        if len(self.hits) < HITS_KEPT:
            program, path = names_of(thread.pid)[0], f"/etc/pve/{access.path}"
            self.hits.append(
                {"op": access.operation, "path": path, "pid": thread.pid, "program": program}
            )
            outcome = OUTCOMES[self.effect].format(error=self.error)
            line = (
                f"{access.operation} of {path!r} by {program} on {socket.gethostname()} {outcome}"
            )
            with (AGENT_FOLDER / LOG).open("a", errors="backslashreplace") as log:
                log.write(f"{now()} {line}\n")


class Rules:
    """The rules of a node. The oldest rule gets a call first."""

    def __init__(self, architecture: Architecture) -> None:
        self.by_key: dict[str, Rule] = {}
        self._architecture = architecture
        self._decoder = Decoder((), architecture)

    @property
    def need_calls(self) -> bool:
        """Whether any rule still waits for a call."""
        return not all(rule.is_spent for rule in self.by_key.values())

    def add(self, rule: Rule) -> None:
        """Apply a rule from now on."""
        self.by_key[rule.key] = rule
        operations = {each.operation for each in self.by_key.values()}
        self._decoder = Decoder(operations, self._architecture)

    def begin(self, thread: Thread) -> Work | None:
        """Return the work for a thread's system call, or None if that is not about /etc/pve."""
        call = thread.entered_call()
        accesses = self._decoder.accesses(thread, *call) if call else None
        return self._intercept(thread, accesses) if accesses else None

    def _intercept(self, thread: Thread, accesses: Sequence[Access]) -> Work:
        for rule, _ in self._hit("hold_before", thread, accesses):
            yield rule.key
        for rule, _ in self._hit("fail", thread, accesses):
            yield from thread.fail(getattr(errno, rule.error))
            return
        yield None  # the call runs
        result = thread.result()
        for rule, _ in self._hit("unlock", thread, accesses):  # pmxcfs always refuses this call
            os.posix_spawnp(rule.command[0], [*rule.command], os.environ, setsigmask=())
        if result < 0 or (result == 0 and accesses[0].operation == "write"):
            return  # it had no effect, so the remaining rules wait for a call that has
        for rule, _ in self._hit("hold_after", thread, accesses):
            yield rule.key
        for rule, access in self._hit("lose_result", thread, accesses):
            if access.operation == "open":
                yield from thread.close(result)
            thread.set_result(-getattr(errno, rule.error))
            return

    def _hit(
        self, effect: Effect, thread: Thread, accesses: Sequence[Access]
    ) -> Iterator[tuple[Rule, Access]]:
        """Count a call for the rules that select it, and yield those whose turn it is."""
        for rule in list(self.by_key.values()):
            if rule.effect != effect or rule.is_spent or rule.key not in self.by_key:
                continue
            access = next((each for each in accesses if rule.selects(each, thread)), None)
            if access and rule.chance.random() < rule.share:
                rule.matched += 1
                if rule.matched > rule.skip:
                    rule.record(access, thread)
                    yield rule, access
