"""Executes the calls of one client, and records the start and the end of each.

Each event is one line of JSON on standard output: a `run_format.CallEvent` without the fields
`client` and `node`.
"""

import errno
import json
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any, TypeVar

from pmxcfs_lab.plan import IN_NESTED_KERNEL
from pmxcfs_lab.runs.text import FILES

Result = TypeVar("Result")

MOUNT = Path("/etc/pve")
NAME_BYTES = 256

UNKNOWN = frozenset(
    {
        *(errno.EIO, errno.EBUSY, errno.EINTR, errno.EAGAIN, errno.ETIMEDOUT),
        *(errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN, errno.EPIPE, errno.ESTALE),
    }
)
"""Errors after which a change may have taken effect. Source: docs/system-calls.md."""

NESTED_KERNEL_SLOWDOWN = 10
NESTED_KERNEL_PAUSE_S_MAX = 2.0
"""In a nested kernel, clients pause longer. At their usual pace, even faults would have to wait."""

PAUSE_WITHOUT_MOUNT_S = 0.2

READY = "ready\n"


class ClusterFiles:
    """Builds paths below /etc/pve for a test client.

    If `files` is an instance, `files / "lab/file"` returns a `Path` for /etc/pve/lab/file. It
    raises OSError until `files.is_there()` has found pmxcfs mounted.

    The path starts at an open file descriptor of the FUSE mount (/proc/self/fd/N). So if pmxcfs is
    unmounted, a client cannot accidentally write to the ordinary folder /etc/pve underneath.
    """

    def __init__(self) -> None:
        self._root: int | None = None

    def __truediv__(self, path: str) -> Path:
        if self._root is None:
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        return Path(f"/proc/self/fd/{self._root}", path)

    def is_there(self) -> bool:
        """Open /etc/pve if pmxcfs is mounted there, and return whether this object now has it open.

        The directory's file descriptor is kept for later calls. Until this method has returned
        True, `self / "some/file"` raises OSError.
        """
        if self._root is None:
            with suppress(OSError):
                self._root = os.open(MOUNT, os.O_RDONLY | os.O_DIRECTORY)
                try:
                    (self / ".version").stat()
                except OSError:
                    self.close()
        return self._root is not None

    def close(self) -> None:
        """Close the file descriptor of the /etc/pve mount, for example after pmxcfs has died."""
        root, self._root = self._root, None
        if root is not None:
            os.close(root)

    def names(self, folder: str) -> list[str]:
        """Return the names of the entries in a folder, given relative to /etc/pve."""
        return [path.name for path in (self / folder).iterdir()]


class IpcClient:
    """A client of the daemon's IPC service. It connects on demand; failures raise OSError."""

    def __init__(self) -> None:
        self._connection: Any = None

    def ask(self, number: int, payload: bytes = b"") -> bytes:
        """Send the IPC request with this number, and return the payload of the response."""
        from pmxcfs_lab import ipc_client  # it loads libqb, which only the nodes need

        self._connection = self._connection or ipc_client.IpcConnection()
        try:
            error, answer = self._connection.ask(number, payload)
        except OSError:
            self._connection.close()
            self._connection = None
            raise
        if error:
            raise OSError(error, os.strerror(error))
        return bytes(answer)


def padded(name: str) -> bytes:
    """Pad a node name or status key with NUL bytes, to fill its field in an IPC request."""
    return name.encode().ljust(NAME_BYTES, b"\0")


@dataclass(frozen=True, slots=True)
class Order:
    """The settings with which the runner starts one client process of a workload."""

    client: str  # the client's name
    node: str  # the node on which the client runs
    kind: str  # the name of its workload class in `traffic`
    options: dict[str, Any]  # the fields of that class
    nodes: list[str]  # all nodes of the lab
    paths: list[str]  # the files that the run's clients write, for clients that read
    seed: str  # seeds the client's random choices
    first: int  # the id of the client's first call
    began_s: float = 0.0  # when the run began, by this machine's monotonic clock
    waits: bool = False  # the client prints READY, and then reads `began_s` from its stdin


class Session:
    """A workload client's access to its node: performs file and IPC calls, and records them."""

    def __init__(self, order: Order) -> None:
        self.order = order
        self.chance = random.Random(order.seed)
        self.mount = ClusterFiles()
        self.service = IpcClient()
        self.folder = f"{FILES}/{order.client}"  # the client's own folder
        self.number = order.first  # the id of the next call
        self._output = sys.stdout
        self._is_over = threading.Event()
        self._start: SimpleQueue[bytes] = SimpleQueue()
        self._starting = threading.Lock()
        threading.Thread(target=self._wait_for_the_end, daemon=True).start()

    def goes_on(self, pause_s: float) -> bool:
        """Pause a test client between two loop iterations; return whether it should continue.

        Sleep for about `pause_s` seconds, and then wait until /etc/pve is mounted.
        """
        self._begin()
        if IN_NESTED_KERNEL and pause_s < NESTED_KERNEL_PAUSE_S_MAX:
            pause_s = min(NESTED_KERNEL_SLOWDOWN * pause_s, NESTED_KERNEL_PAUSE_S_MAX)
        if self._is_over.wait(pause_s * (0.5 + self.chance.random())):
            return False
        while not self.mount.is_there():
            if self._is_over.wait(PAUSE_WITHOUT_MOUNT_S):
                return False
        return True

    def sleep(self, seconds: float) -> bool:
        """Sleep for exactly this long, or until the run ends. Return whether it goes on."""
        self._begin()
        return not self._is_over.wait(seconds)

    def call(
        self,
        name: str,
        path: str,
        work: Callable[[], Result],
        *,
        value: str | None = None,
        shows: Callable[[Result], str] | None = None,
    ) -> Result | OSError:
        """Run `work`, a file operation or IPC request, and record its start and outcome.

        The records go to standard output, from which the lab builds the run's history of calls.
        `name` and `path` label them, such as "read" and the file's path. A write passes its
        content's identifier as `value`, and a guest migration its target path. A read passes
        `shows`, a function that turns the result into text to record.

        Return the result of `work`, or the OSError that it raised.
        """
        self._begin()
        event = {"id": self.number, "call": name, "path": path}
        self.number += 1
        self._write(event, "invoke", value=value)
        try:
            result = work()
        except OSError as error:
            number = error.errno or 0
            phase = "unknown" if number in UNKNOWN else "fail"
            self._write(event, phase, errno=errno.errorcode.get(number, str(number)))
            if number in (errno.ENOTCONN, errno.ECONNABORTED, errno.ESTALE):
                self.mount.close()
            return error
        self._write(event, "ok", value=value if shows is None else shows(result))
        return result

    def _begin(self) -> None:
        """Before the first call or pause, wait until all clients of the run have come this far."""
        with self._starting:
            if self.order.waits:
                print(READY, end="", file=self._output, flush=True)
                began_s = float(self._start.get() or self.order.began_s)
                self.order = replace(self.order, began_s=began_s, waits=False)

    def _write(self, event: dict[str, object], phase: str, **more: str | None) -> None:
        t = round(time.monotonic() - self.order.began_s, 6)
        print(json.dumps({"t": t, **event, "phase": phase, **more}), file=self._output, flush=True)

    def _wait_for_the_end(self) -> None:
        """Wait for EOF on standard input, and then tell this test client to stop.

        EOF means that the test run is over, or that the process which controls it has died.
        """
        self._start.put(os.read(0, 4096))
        while os.read(0, 4096):
            pass
        self._is_over.set()
