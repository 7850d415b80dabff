"""Runs the daemon with an injected bug: `python -m pmxcfs.daemon.planted BUG [OPTIONS]`.

Without arguments it lists the bugs.

`pmxcfs-lab run --plant` starts this program. Each bug breaks one invariant of the lab, to test that
its validator detects the violation. No module imports this one: it monkeypatches the daemon at
startup, so the daemon's own code contains none of these bugs.
"""

import itertools
import os
import socket
import sys
from collections.abc import Callable
from errno import EBUSY, EEXIST
from typing import Any

from pmxcfs.core.errors import OperationError
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.guests import GuestList
from pmxcfs.core.tree.locks import LockTable
from pmxcfs.core.tree.operations import Operation, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.fuse.attributes import InodeId
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.launch import launch
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.process import boost
from pmxcfs.daemon.status.values import Table, Value

Method = Callable[..., Any]

LOCKS = b"priv/lock/"
GRACE_CHANGES = 60
"""The number of changes that succeed before a bug takes effect, so that the lab can start."""

BUGS: dict[str, tuple[Method, type, str, str | None]] = {}
"""Maps a validator's name to its bug: (faulty function, class, method name, node or None: all)."""

call_counter = itertools.count(1)
"""Counts the calls of the method that has the bug."""

first_contents: dict[bytes, bytes] = {}
"""The content of each file when it was first read through the IPC service."""


def bug(
    validator: str, owner: type, name: str, *, on: str | None = None
) -> Callable[[Method], None]:
    """Return a decorator that registers a function as a deliberately faulty daemon method.

    The function replaces the method `name` of the class `owner`, and receives the original method
    as its first argument. `validator` names the validator that must detect the bug. `on` restricts
    the bug to one node.
    """

    def register(replacement: Method) -> None:
        BUGS[validator] = (replacement, owner, name, on)

    return register


@bug("survival", PmxcfsOperations, "rename")
async def _skip_some_renames(
    rename: Method, self: PmxcfsOperations, parent: InodeId, name: bytes, *target: object
) -> None:
    if not name.startswith(b"draft") or next(call_counter) % 20:
        await rename(self, parent, name, *target)


@bug("monotony", Handlers, "_content")
def _answer_with_old_content(content: Method, self: Handlers, path: bytes) -> bytes | None:
    found: bytes | None = content(self, path)
    if found is not None:
        first_contents.setdefault(path, found)
    return found if next(call_counter) % 3 else first_contents.get(path, found)


@bug("holders", LockTable, "has_expired")
def _break_locks_at_once(*_: object) -> bool:
    return True


@bug("progress", PmxcfsOperations, "mkdir", on="node3")
async def _refuse_all_locks(
    mkdir: Method, self: PmxcfsOperations, parent: InodeId, name: bytes, caller: int
) -> object:
    if self.inodes.directory(parent).below(name).startswith(LOCKS):
        raise OperationError(EEXIST)
    return await mkdir(self, parent, name, caller)


@bug("renewals", PmxcfsOperations, "setattr", on="node3")
async def _refuse_to_renew_locks(
    setattr_: Method, self: PmxcfsOperations, number: InodeId, *rest: object
) -> object:
    if self.inodes.get(number).path.startswith(LOCKS):
        raise OperationError(EBUSY)
    return await setattr_(self, number, *rest)


@bug("turns", InodeTable, "drop_listing")
def _keep_old_listings(*_: object) -> None:
    pass


@bug("guests", GuestList, "conflicts_with")
def _allow_a_second_configuration(*_: object) -> bool:
    return False


@bug("counters", Table, "set")
def _stop_counting_values(set_: Method, self: Table, key: bytes, data: bytes) -> None:
    set_(self, key, data)
    if data:
        self.values[key] = Value(data, 1)


@bug("equality", Memdb, "apply", on="node2")
def _set_later_times(
    apply: Method, self: Memdb, operation: Operation, writer: int, time: int, now_s: int
) -> object:
    if next(call_counter) > GRACE_CHANGES and isinstance(operation, Rename | Write):
        time += 1
    return apply(self, operation, writer, time, now_s)


@bug("keeping", KeptTrees, "keep")
def _keep_no_lost_tree(*_: object) -> None:
    pass


@bug("bounds", Driver, "submit")
async def _leave_a_change_without_answer(
    submit: Method, self: Driver, operation: Operation
) -> object:
    if next(call_counter) == GRACE_CHANGES:
        await Future[None]()
    return await submit(self, operation)


@bug("crashes", Driver, "submit", on="node2")
async def _abort(submit: Method, self: Driver, operation: Operation) -> object:
    if next(call_counter) == GRACE_CHANGES:
        os.abort()
    return await submit(self, operation)


def main() -> None:
    """Inject the bug that the first argument names, then run the daemon."""
    if len(sys.argv) == 1:
        sys.exit(print(*BUGS))
    replacement, owner, name, node = BUGS[sys.argv.pop(1)]
    if node in (None, socket.gethostname()):
        original = getattr(owner, name)
        setattr(owner, name, lambda self, *arguments: replacement(original, self, *arguments))
    boost.begin_start()
    launch()


if __name__ == "__main__":
    main()
