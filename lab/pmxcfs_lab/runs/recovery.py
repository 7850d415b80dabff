"""Checks that each client of a run works in the end, when all faults are healed.

The traffic goes on until each client's latest call has worked, or that client's time is up.

The traffic goes on until every client has had a success after the last healing, and after its last
failure. It gets 10 s and one of its pauses for that, counted from 120 s after the last healing at
the earliest, since a fault can orphan a lock. The ``renewals`` clients are left to their invariant.
A program that returns by itself only fails this check if it ends with three failures in a row, the
last of them after the healing. These times are extended by stalls of the host.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from pmxcfs_lab.eventually import PATIENCE, POLL_S
from pmxcfs_lab.provider import ProgressCallback
from pmxcfs_lab.runs.clients import Client
from pmxcfs_lab.runs.host_stalls import Stalls
from pmxcfs_lab.runs.renewing import LOCK_LIFETIME_S
from pmxcfs_lab.runs.run_data import calls_of
from pmxcfs_lab.runs.run_format import CallEvent, Violation
from pmxcfs_lab.runs.session import Order
from pmxcfs_lab.runs.traffic import Renewals
from pmxcfs_lab.runs.validators.traffic import STALL_ERRORS, TRAFFIC, has_worked

WORKS_WITHIN_S = 10.0 * PATIENCE
"""A client's time after the run. After a fault, an orphaned lock also gets the time to expire."""

SILENT_S = 2.0

LAST_FAILURES_MAX = 2
"""A program that returns by itself may end with this many failures, such as expected refusals."""


@dataclass(slots=True)
class _Progress:
    worked_s: float | None = None  # when a call of the client last worked
    failures: int = 0  # since then
    last: CallEvent | None = None


class Recovery:
    """Follows the clients' calls, and passes them on to `write`."""

    def __init__(
        self, write: Callable[[CallEvent], None], stalls: Callable[[], Stalls] = Stalls
    ) -> None:
        self._write = write
        self._stalls = stalls  # returns the host's stalls so far
        self._stalled_s = 0.0  # the stalled time that can explain why clients are stuck
        self._progress: defaultdict[str, _Progress] = defaultdict(_Progress)
        self._stuck: dict[str, float | None] = {}  # with `worked_s` when their time was up

    def record(self, event: CallEvent) -> None:
        """Take the start or end of a call."""
        self._write(event)
        if event.phase != "invoke":
            progress = self._progress[event.client]
            progress.last = event
            if has_worked(*calls_of([event])):
                progress.worked_s = event.t
                progress.failures = 0
            else:
                progress.failures += 1

    def wait(
        self,
        clients: Sequence[tuple[Order, Client]],
        now_s: Callable[[], float],
        healed_s: float | None,
        say: ProgressCallback,
    ) -> None:
        """Wait until each client has worked, since its last failure and the last healing."""
        # `idle_clients` reports those that never worked, and the invariant `renewals` its own.
        since_s = {
            order.client: max(healed_s or 0.0, progress.last.t if progress.failures else 0.0)
            for order, _ in clients
            if (progress := self._progress[order.client]).worked_s is not None
            and progress.last
            and order.kind != Renewals.__name__
        }
        late = [(order, client) for order, client in clients if order.client in since_s]
        began_s = now_s()
        has_said = False
        # A freeze breaks the ring, so it can orphan a lock as a fault does.
        troubles_s = [freeze.ended_s for freeze in self._stalls().freezes]
        troubles_s += [] if healed_s is None else [healed_s]
        free_s = max([began_s, *(ended_s + LOCK_LIFETIME_S for ended_s in troubles_s)])
        pause_s = 1.5 * max((order.options["every_s"] for order, _ in late), default=0.0)
        limit_s = pause_s + WORKS_WITHIN_S
        while late := [
            (order, client)
            for order, client in late
            if self._is_late(order.client, client, since_s[order.client], healed_s or 0.0)
        ]:
            at_s = now_s()
            stalls = self._stalls()
            remaining_s = stalls.remaining_s(free_s, at_s, limit_s)
            if remaining_s < 0:
                self._stalled_s = stalls.explaining_s(free_s, at_s, limit_s)
                break
            if not any(client.thread.is_alive() for _, client in late):
                break
            if not has_said and at_s > began_s + SILENT_S:
                names = ", ".join(order.client for order, _ in late)
                has_said = True
                say(f"waiting up to {remaining_s:.0f} s for these clients to work: {names}")
            time.sleep(POLL_S)
        self._stuck = {order.client: self._progress[order.client].worked_s for order, _ in late}

    def violations(self, crashed: Collection[str] = ()) -> Iterator[Violation]:
        """Yield one for each client that `wait` gave up on, unless its pending call has worked."""
        for client, worked_s in self._stuck.items():
            progress = self._progress[client]
            if client in crashed or progress.worked_s != worked_s or not (last := progress.last):
                continue
            text = f"The client {client} last worked at {worked_s:.1f} s. "
            if not progress.failures:
                text += "It finished no call after the faults were healed."
            else:
                why = "any output is in clients/" if last.call == "command" else last.errno
                text += f"All {progress.failures} calls since then failed, "
                text += f"also while no fault was active ({why})."
            may_be_stalled = not progress.failures or last.errno in STALL_ERRORS
            stalled_s = self._stalled_s if may_be_stalled else 0.0
            yield Violation(TRAFFIC, last.t, text, last.node, last.id, stalled_s)

    def _is_late(self, name: str, client: Client, since_s: float, healed_s: float) -> bool:
        progress = self._progress[name]
        if (progress.worked_s or 0.0) >= since_s:
            return False
        if client.thread.is_alive() or client.process.returncode:
            return True
        has_ended_late = progress.last is not None and progress.last.t > healed_s
        return has_ended_late and progress.failures > LAST_FAILURES_MAX
