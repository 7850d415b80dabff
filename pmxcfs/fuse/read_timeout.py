"""Puts a timeout on pyfuse3's blocking read of ``/dev/fuse``.

pyfuse3 waits until the device is readable, and then reads it in the event loop's thread. If the
caller is killed in between, the kernel withdraws its request. The read then blocks the whole daemon
until some program sends another request.

A non-blocking descriptor does not help: EAGAIN terminates ``pyfuse3.main`` and cancels all requests
in progress. But pyfuse3 does retry after EINTR. So a timer interrupts the thread with a signal. The
timer is armed only while one of pyfuse3's workers executes pyfuse3's own code.
"""

import ctypes
import os
import signal
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import trio

TIMEOUT_NS = 5_000_000

_SIGEV_THREAD_ID = 4
_SIGEVENT_BYTES = 64
_ARMED = struct.pack("4l", 0, TIMEOUT_NS, 0, TIMEOUT_NS)
"""An ``itimerspec``. It repeats, since the first signal may arrive before the read has begun."""
_DISARMED = bytes(len(_ARMED))

_librt = ctypes.PyDLL("librt.so.1", use_errno=True)  # keeps the GIL: timer calls never block


class ReadTimeout(trio.abc.Instrument):
    """A trio instrument that interrupts pyfuse3's read of ``/dev/fuse`` if the read blocks.

    It arms a timer whenever one of pyfuse3's worker tasks runs outside of a request handler.
    """

    def __init__(self) -> None:
        self._timer = ctypes.c_void_p()
        self._is_armed = False
        self._main: trio.lowlevel.Task | None = None
        self._in_handler: set[trio.lowlevel.Task] = set()

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Return a context manager in which pyfuse3's blocking reads of ``/dev/fuse`` time out.

        Enter it in the main thread, in the task that runs ``pyfuse3.main``.
        """
        # The handler stays installed, since a last signal may still be pending at the end.
        signal.signal(signal.SIGRTMIN, lambda number, frame: None)
        event = struct.pack("Piii", 0, signal.SIGRTMIN, _SIGEV_THREAD_ID, threading.get_native_id())
        event = event.ljust(_SIGEVENT_BYTES, b"\0")
        if _librt.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(self._timer)):
            errno = ctypes.get_errno()
            raise OSError(errno, f"cannot create a timer: {os.strerror(errno)}")
        # pyfuse3 reads in its workers, which are child tasks of this one.
        self._main = trio.lowlevel.current_task()
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)
            _librt.timer_delete(self._timer)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Turn off the timeout for reading ``/dev/fuse`` while a request handler runs.

        The timeout is delivered as a signal, which would interrupt the handler's system calls.
        """
        worker = trio.lowlevel.current_task()
        self._disarm()
        self._in_handler.add(worker)
        try:
            yield
        finally:
            self._in_handler.remove(worker)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Start a timeout if the task that trio is about to run may block reading ``/dev/fuse``.

        When the timeout expires, a signal interrupts the read.
        """
        nursery = task.parent_nursery
        is_worker = nursery is not None and nursery.parent_task is self._main
        if is_worker and task not in self._in_handler:
            self._is_armed = True
            _librt.timer_settime(self._timer, 0, _ARMED, None)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Disarm the read timeout's timer after trio has run a step of any task."""
        self._disarm()

    def _disarm(self) -> None:
        if self._is_armed:
            self._is_armed = False
            _librt.timer_settime(self._timer, 0, _DISARMED, None)
