"""Workloads for runs: on which nodes their clients run, and which calls they make.

The fields of a workload are its options in a scenario. This module is also the program that the
clients run on the nodes, so it may only import the standard library:

    python -m pmxcfs_lab.runs.traffic ORDER                     run a client until EOF on stdin
    python -m pmxcfs_lab.runs.traffic values KEY... -- NODE...  show published values

ORDER is an `Order` as JSON. Source: docs/lab.md, "Runs".
"""

import errno
import hashlib
import json
import os
import runpy
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from pmxcfs_lab.node.process_table import CLIENT, MARK
from pmxcfs_lab.plan import IN_NESTED_KERNEL, references
from pmxcfs_lab.runs import cache_consistency, text
from pmxcfs_lab.runs.polling import GET_FILE, GET_GUESTS, GET_MEMBERS, GET_STATUS, SET_STATUS, poll
from pmxcfs_lab.runs.renewing import Renewer
from pmxcfs_lab.runs.session import IpcClient, Order, Session, padded

BOUND_S = 45.0
BOUNDS_S: Mapping[str, float] = {
    **dict.fromkeys(("update", "turn-change", "ha-status"), 90.0),
    "fsync": 30.0,
    "view": 20.0,
    "ask": 20.0,
}
"""The time limits of calls, by name. All other calls have `BOUND_S`.

A change is answered within 30 s, and an fsync within 10 s (docs/guarantees.md). An
update consists of two consecutive changes. A read may wait for the kernel's lock on a directory in
which a change is pending. The remainder is a margin for busy machines.
"""

CALLS_MAX = 10_000_000
"""The size of each client's range of call ids, so that ids are unique in a run."""

LISTS = {
    "guests": (GET_GUESTS, b""),
    "log": (8, struct.pack("<I12x", 0) + b"root@pam\0"),
    "members": (GET_MEMBERS, b""),
}
"""The number and payload of IPC requests for lists. Source: docs/formats.md."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """The base class of workloads. A workload runs one client on each of its nodes."""

    every_s: float = 0.1  # the average pause between two iterations of a client
    on: tuple[str, ...] = ()  # the nodes with a client; if empty, the workload's default
    name: str = ""  # used in the report and in client names; if empty, the class name

    def __post_init__(self) -> None:
        object.__setattr__(self, "on", references(self.on))

    @property
    def title(self) -> str:
        """The workload's display name: the optional field `name`, or the lower-case class name."""
        return self.name or type(self).__name__.lower()

    def nodes(self, names: Sequence[str]) -> Sequence[str]:
        """Select, from the lab's nodes, those that run a client of this workload."""
        return self.on or names

    def shared(self, folder: str) -> list[str]:
        """Return the paths of the files that a client shares with other clients, for them to read.

        The client in question is the one that writes in `folder`, a path relative to /etc/pve.
        """
        return []

    def run(self, session: Session) -> None:
        """Run the client's loop until the run ends."""
        while session.goes_on(self.every_s):
            self.turn(session)

    def turn(self, session: Session) -> None:
        """Perform one iteration of the client's loop."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Updates(Traffic):
    """A workload that replaces files as Proxmox VE does: write a temporary file, then rename it."""

    every_s: float = 0.25
    files: int = 4  # files per client; 0: a new file each time, which no client reads
    lines: int = 60  # the maximum number of lines in a file
    sync_one_in: int = 5  # fsync the folder after one in N updates; 0: never

    def shared(self, folder: str) -> list[str]:
        return [f"{folder}/{number}" for number in range(self.files)]

    def turn(self, session: Session) -> None:
        mount = session.mount
        folder = session.folder
        chance = session.chance
        number = session.number
        path = chance.choice(self.shared(folder) or [f"{folder}/{number}"])
        draft = f"{folder}/draft-{number}"
        token = text.token(session.order.client, number, chance.randint(1, self.lines))

        def update() -> None:
            (mount / draft).write_bytes(text.content(token))
            (mount / draft).rename(mount / path)

        def sync() -> None:
            descriptor = os.open(mount / folder, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

        updated = session.call("update", path, update, value=token)
        is_ok = not isinstance(updated, OSError)
        if is_ok and self.sync_one_in and chance.randrange(self.sync_one_in) == 0:
            session.call("fsync", folder, sync)


def deposits(every_s: float = 0.5) -> Updates:
    """A workload that creates a new file with each write.

    No write overwrites an earlier one, so every lost write is detected as a missing file.
    """
    return Updates(every_s=every_s, files=0, lines=10, sync_one_in=10, name="deposits")


def big_files(on: tuple[str, ...] = ("node2",)) -> Updates:
    """A workload that updates files close to the size limit of 1 MiB."""
    every_s = 20.0 if IN_NESTED_KERNEL else 2.0  # there, each takes seconds
    return Updates(every_s=every_s, files=2, lines=40_000, sync_one_in=4, on=on, name="big")


@dataclass(frozen=True, slots=True)
class Reads(Traffic):
    """Every node reads other clients' files, and virtual files such as .vmlist, in /etc/pve."""

    every_s: float = 0.05
    views: tuple[str, ...] = (".vmlist", ".members", ".version", ".clusterlog")

    def turn(self, session: Session) -> None:
        mount = session.mount
        path = session.chance.choice(session.order.paths)
        session.call("read", path, lambda: _recognised((mount / path).read_bytes), shows=str)
        if self.views:
            view = session.chance.choice(self.views)
            session.call("view", view, lambda: (mount / view).read_bytes(), shows=_size)


def _recognised(read: Callable[[], bytes]) -> str:
    try:
        return text.recognised(read())
    except FileNotFoundError:
        return text.ABSENT


def _size(found: bytes) -> str:
    return f"{len(found)} bytes"


@dataclass(frozen=True, slots=True)
class Locks(Traffic):
    """A workload in which three clients compete for the same locks, and hold each one briefly.

    A client that finds a lock taken sends pmxcfs an unlock request (mtime 0), in case the holder
    has crashed. pmxcfs only grants that request once the lock is 120 s old.
    """

    every_s: float = 0.15
    names: tuple[str, ...] = ("file-storage_cfg", "domain-pve", "file-user_cfg")  # lock names
    hold_s: float = 0.1  # how long a lock is held
    abandoned: str | None = None  # an extra lock that its holder never releases

    def nodes(self, names: Sequence[str]) -> Sequence[str]:
        return self.on or names[:3]

    def turn(self, session: Session) -> None:
        mount, chance = session.mount, session.chance
        is_left = self.abandoned is not None and chance.random() < 0.2
        path = f"{text.LOCKS}/{self.abandoned if is_left else chance.choice(self.names)}"
        taken = session.call("lock", path, lambda: (mount / path).mkdir())
        if isinstance(taken, OSError):
            if taken.errno == errno.EEXIST:
                session.call("break", path, lambda: os.utime(mount / path, (0, 0)))
        elif is_left:
            session.call("abandon", path, lambda: None)
        else:
            session.goes_on(self.hold_s)
            session.call("unlock", path, lambda: (mount / path).rmdir())


@dataclass(frozen=True, slots=True)
class Renewals(Traffic):
    """Every node holds a lock of its own, and renews it as Proxmox HA does."""

    every_s: float = 1.0  # HA renews every 10 s, which would hide short outages
    watchdog: bool = False  # a machine is reset after 60 s without a renewal

    def run(self, session: Session) -> None:
        Renewer(session, self.every_s, feeds_watchdog=self.watchdog).run()


@dataclass(frozen=True, slots=True)
class Turns(Traffic):
    """A workload in which three clients take turns to lock, read and change a shared folder.

    The changes are random. While a client does not hold the lock, it reads files and keeps them
    open. This fills the kernel's cache, so that stale cache entries would show up.
    """

    every_s: float = 0.15
    era_s: float = 8.0  # switch to a new lock and folder this often: a fault can orphan a lock
    held: int = 6  # how many files a client keeps open

    def nodes(self, names: Sequence[str]) -> Sequence[str]:
        return self.on or names[:3]

    def run(self, session: Session) -> None:
        held: deque[int] = deque()
        while session.goes_on(self.every_s):
            name = f"{self.title}.{int((time.monotonic() - session.order.began_s) / self.era_s)}"
            self._take_turn(session, f"{text.LOCKS}/{name}", f"{text.FILES}/{name}")
            path = f"{text.FILES}/{name}/{session.chance.choice(cache_consistency.FILES)}"
            session.call("turn-peek", path, partial(self._peek, session, path, held))

    def _take_turn(self, session: Session, lock: str, folder: str) -> None:
        mount, chance = session.mount, session.chance
        if isinstance(session.call("lock", lock, lambda: (mount / lock).mkdir()), OSError):
            return
        found = session.call(
            "turn-look",
            folder,
            lambda: cache_consistency.read_folder(mount / folder, chance),
            shows=cache_consistency.digest,
        )
        if not isinstance(found, OSError):

            def change() -> cache_consistency.Model:
                (mount / folder).mkdir(exist_ok=True)
                cache_consistency.change(mount / folder, found, chance)
                return found

            session.call("turn-change", folder, change, shows=cache_consistency.digest)
        session.call("unlock", lock, lambda: (mount / lock).rmdir())

    def _peek(self, session: Session, path: str, held: deque[int]) -> None:
        while len(held) >= self.held:
            with suppress(OSError):  # the daemon that opened the file has exited
                os.close(held.popleft())
        with suppress(FileNotFoundError):
            held.append(os.open(session.mount / path, os.O_RDONLY))
            os.read(held[-1], 100_000)


@dataclass(frozen=True, slots=True)
class Guests(Traffic):
    """Three clients create, migrate and destroy guests with the same few VMIDs."""

    every_s: float = 0.3
    vmids: tuple[int, ...] = (100, 101, 102, 103)

    def nodes(self, names: Sequence[str]) -> Sequence[str]:
        return self.on or names[-3:]

    def turn(self, session: Session) -> None:
        mount, chance = session.mount, session.chance
        name = f"{chance.choice(self.vmids)}.conf"
        path = self._find(session, name)
        target = f"nodes/{chance.choice(session.order.nodes)}/qemu-server/{name}"
        if path is None or chance.random() < 0.1:  # creating an existing VMID must fail
            token = text.token(session.order.client, session.number, 3)
            made = session.call("create", target, lambda: (mount / target).open("xb"))
            if not isinstance(made, OSError):  # the write follows the file if it is moved

                def fill() -> None:
                    with made:
                        made.write(text.content(token))

                session.call("fill", target, fill, value=token)
        elif chance.random() < 0.2:
            session.call("destroy", path, lambda: (mount / path).unlink())
        elif path != target:
            session.call(
                "migrate", path, lambda: (mount / path).rename(mount / target), value=target
            )

    def _find(self, session: Session, name: str) -> str | None:
        """Return the path of a guest's configuration file, or None if it is not found.

        The search can miss a file that another client is moving to another node.
        """
        for node in session.order.nodes:
            folder = f"nodes/{node}/qemu-server"
            list_names = partial(session.mount.names, folder)
            names = session.call(
                "list", folder, list_names, shows=lambda names: f"{len(names)} names"
            )
            if not isinstance(names, OSError) and name in names:
                return f"{folder}/{name}"
        return None


@dataclass(frozen=True, slots=True)
class Claims(Traffic):
    """Clients on all nodes race to acquire consecutively numbered locks or VMIDs.

    No lock or VMID is ever released. So it is always a violation if two clients get the same lock
    or VMID, no matter how much time lies between their requests.
    """

    every_s: float = 0.3
    of_guests: bool = False  # acquire VMIDs by creating guests, instead of acquiring locks

    def run(self, session: Session) -> None:
        number = 1000
        while session.goes_on(self.every_s):
            while self._is_taken(session, number):
                number += 1

    def _is_taken(self, session: Session, number: int) -> bool:
        """Try to acquire the lock or VMID `number`, and return True if it was already taken."""
        if self.of_guests:
            path = f"nodes/{session.order.node}/qemu-server/{number}.conf"
            made = session.call("create", path, lambda: (session.mount / path).open("xb").close())
        else:
            path = f"{text.LOCKS}/row-{number}"
            made = session.call("lock", path, lambda: (session.mount / path).mkdir())
        return isinstance(made, FileExistsError)


@dataclass(frozen=True, slots=True)
class Status(Traffic):
    """Every node publishes status values through the IPC service, as pvestatd does."""

    every_s: float = 1.0

    def turn(self, session: Session) -> None:
        key = f"lab-{session.order.client}"
        token = text.token(session.order.client, session.number, session.chance.randint(1, 20))
        payload = padded(key) + text.content(token) + b"\0"
        session.call("publish", key, lambda: session.service.ask(SET_STATUS, payload), value=token)


@dataclass(frozen=True, slots=True)
class Asks(Traffic):
    """A workload that reads through the daemon's IPC service instead of the mount.

    Its clients request other clients' files, the guest list, the member list and the cluster log.
    They also poll the counters by which Proxmox's workers cache. By default they run on the lab's
    first and last node.
    """

    def nodes(self, names: Sequence[str]) -> Sequence[str]:
        return self.on or sorted({names[0], names[-1]})

    def turn(self, session: Session) -> None:
        ask = session.service.ask
        path = session.chance.choice(session.order.paths)
        request = path.encode() + b"\0"
        session.call("read", path, lambda: _recognised(lambda: ask(GET_FILE, request)), shows=str)
        name = session.chance.choice(sorted(LISTS))
        session.call("ask", name, lambda: ask(*LISTS[name]), shows=_size)
        counted = partial(poll, session.service, session.chance)
        session.call("poll-counters", ".version", counted, shows=json.dumps)


@dataclass(frozen=True, slots=True)
class Program(Traffic):
    """A workload that runs a user's Python file on every node, by calling its `run(session)`."""

    path: str  # the file's path, which must also be valid on the nodes
    options: Mapping[str, Any] = field(default_factory=dict)  # becomes `session.order.options`
    may_fail: bool = False  # a call may fail while there is no fault

    def run(self, session: Session) -> None:
        session.order = replace(session.order, options=dict(self.options))
        sys.path.append(str(Path(self.path).parent))
        with redirect_stdout(sys.stderr):  # standard output is reserved for the recording
            runpy.run_path(self.path)["run"](session)


@dataclass(frozen=True, slots=True)
class Command(Traffic):
    """Every node runs a shell line again and again. A call fails unless its exit status is 0."""

    line: str  # a failure is recorded as ECANCELED
    may_fail: bool = False  # it may fail while there is no fault
    directory: str = ""  # where it runs. Default: the lab file's folder if nodes see it, or else /

    def turn(self, session: Session) -> None:
        def work() -> None:
            marked = os.environ | {MARK: CLIENT}  # so that it is killed with its node
            folder = self.directory if self.directory and Path(self.directory).is_dir() else "/"
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": sys.stderr}
            if subprocess.call(self.line, shell=True, env=marked, cwd=folder, **streams):
                raise OSError(errno.ECANCELED, "the command has failed")

        session.call("command", self.line, work)
        session.mount.close()  # so that the next turn waits until /etc/pve is mounted


EVERYDAY: tuple[Traffic, ...] = (
    Updates(),
    deposits(),
    big_files(),
    Reads(),
    Locks(),
    Turns(),
    Guests(),
    Status(),
    Asks(),
    Renewals(),
)
"""The workloads that a scenario runs by default."""


def orders_of(traffic: Sequence[Traffic], nodes: Sequence[str], seed: int) -> list[Order]:
    """Return the start-up settings for each client process of a test run's workloads.

    A workload has one client on each of its nodes. The settings also list the files that all
    clients write, so that reading clients know which paths to read.
    """
    places = [(kind, node) for kind in traffic for node in kind.nodes(nodes)]
    paths = [
        path for kind, node in places for path in kind.shared(f"{text.FILES}/{kind.title}-{node}")
    ]
    return [
        Order(
            client=f"{kind.title}-{node}",
            node=node,
            kind=type(kind).__name__,
            options=asdict(kind),
            nodes=list(nodes),
            paths=paths or [f"{text.FILES}/{text.ABSENT}"],
            seed=f"{seed}/{kind.title}-{node}",
            first=number * CALLS_MAX,
        )
        for number, (kind, node) in enumerate(places)
    ]


def values(keys: Sequence[str], nodes: Sequence[str]) -> dict[str, dict[str, str]]:
    """Read the status values that nodes have published through IPC, by node and key.

    Each result is a digest of the value, or the errno if the request failed.
    """
    service = IpcClient()

    def shown(node: str, key: str) -> str:
        try:
            value = service.ask(GET_STATUS, padded(key) + padded(node))
        except OSError as error:
            return f"error {error.errno}"
        return hashlib.sha256(value).hexdigest()[:12]

    return {node: {key: shown(node, key) for key in keys} for node in nodes}


def main() -> None:
    """Run one of two commands, depending on the command line arguments.

    - `JSON`: run a workload client. The single argument holds the client's settings.
    - `values KEY... -- NODE...`: for each NODE and KEY, print a digest of the value in pmxcfs's
      key-value status store.
    """
    match sys.argv[1:]:
        case ["values", *words]:
            middle = words.index("--")
            print(json.dumps(values(words[:middle], words[middle + 1 :])))
        case [words]:
            order = Order(**json.loads(words))
            globals()[order.kind](**order.options).run(Session(order))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
