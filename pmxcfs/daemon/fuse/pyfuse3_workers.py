"""Runs pyfuse3's workers in the event loop's callbacks, at a fifth of the cost of trio tasks.

pyfuse3 reaches its scheduler through the attribute ``pyfuse3.trio``. Its own asyncio support
replaces that attribute, and so does this module. That is not a documented interface, so
pyproject.toml limits the version, and ``Workers.check`` tries it at each start.
"""

import os
from collections.abc import Callable, Coroutine
from errno import ENOEXEC
from typing import Any, Final

from pmxcfs.daemon._libfuse import lib
from pmxcfs.daemon.fuse.pyfuse3_hooks import pyfuse3
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future

_IDLE_MAX: Final = 4
_WORKERS_MAX: Final = 2**31 - 1  # so that waiting requests never keep a read from its worker

_begin_turn: Final[Callable[[], None]] = lib.pmxcfs_begin_turn
_request_follows: Final[Callable[[int], bool]] = lib.pmxcfs_request_follows


class _ClosedError(Exception):
    """Ends an idle worker."""


class _NoBlock:
    """An ``async with`` block that does nothing."""

    async def __aenter__(self) -> object:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        pass


class Workers(_NoBlock):
    """Stands in for trio and for its nursery. Create it before ``pyfuse3.init``.

    Attributes:
        descriptor: that of ``/dev/fuse``, once the workers have started.
        expects_more: a handler sets this if its caller will send the next request at once.
    """

    def __init__(self) -> None:
        self.descriptor = -1
        self.expects_more = False
        self.name = "worker"
        self.lowlevel = self
        self.Lock = _NoBlock  # only one worker at a time is resumed to read
        self.ClosedResourceError = _ClosedError
        self._idle: list[Future[bool]] = []
        self._count = 0
        self._error: Exception | None = None
        vars(pyfuse3)["trio"] = self

    def start(self) -> None:
        """Start the first worker. pyfuse3 adds one whenever the last idle one gets a request.

        Raises:
            OSError: pyfuse3 does not behave as this class expects.
        """
        self.start_soon(lambda: pyfuse3.main(min_tasks=_IDLE_MAX, max_tasks=_WORKERS_MAX))
        self._expect(1)
        os.set_blocking(self.descriptor, False)  # the kernel can withdraw a request

    def check(self) -> None:
        """Start and end a worker, to find an incompatible pyfuse3 before the mount is used."""
        self.start()
        self.notify_closing(self.descriptor)
        self._expect(0)

    def _expect(self, idle: int) -> None:
        if self._error is not None or not self._count == len(self._idle) == idle:
            raise OSError(
                ENOEXEC,
                f"pyfuse3 {pyfuse3.__version__} does not work with this version of pmxcfs "
                f"({self._error or 'it schedules its workers differently'}): install the version "
                "that pmxcfs requires, or start it with --fuse-binding=lowlevel",
            )

    def take_request(self) -> bool:
        """Let idle workers process the next requests. Return false once the session has ended."""
        _begin_turn()
        while self._idle and self._error is None:
            self.expects_more = False
            self._idle.pop().set(True)
            if not (self.expects_more and _request_follows(self.descriptor)):
                break
        if self._error is not None:
            raise self._error
        return bool(self._idle)

    # What pyfuse3 calls

    def current_trio_token(self) -> None:
        """Return nothing, since no other thread calls pyfuse3."""

    def current_task(self) -> object:
        """Return an object with a ``name``, for pyfuse3's debug messages."""
        return self

    def open_nursery(self) -> object:
        """Return an object with ``start_soon``, whose block does not wait for the workers."""
        return self

    def start_soon(
        self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object, name: str = ""
    ) -> None:
        """Run a new worker until it is idle."""
        work = getattr(work, "__wrapped__", work)  # the interpreted wrapper only serves trio
        CoroutineRunner(self._work(work, arguments)).run()

    async def _work(
        self, work: Callable[..., Coroutine[Any, Any, None]], arguments: tuple[object, ...]
    ) -> None:
        self._count += 1
        try:
            await work(*arguments)
        except Exception as error:
            self._error = error
        self._count -= 1

    async def wait_readable(self, descriptor: int) -> None:
        """Suspend the calling worker until it is chosen to read a request."""
        self.descriptor = descriptor
        is_chosen: Future[bool] = Future()
        self._idle.append(is_chosen)
        if not await is_chosen:
            raise _ClosedError

    def notify_closing(self, descriptor: int) -> None:
        """End the idle workers."""
        idle, self._idle = self._idle, []
        for is_chosen in idle:
            is_chosen.set(False)
