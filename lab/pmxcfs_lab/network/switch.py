"""A userspace Ethernet switch that drops, delays and corrupts frames, reproducibly from a seed.

It also starts and ends network faults on a schedule, with a precision of one Ethernet frame. An
example is "wait 50 ms, forward three more frames, then cut the link".

`python -m pmxcfs_lab.network.switch SOCKET` runs until killed, and its interfaces disappear with
it. It accepts control requests on the socket: see `links.SwitchControl`.

Some kernels cannot delay or reorder frames, and none can report after which frame a fault began.
The switch numbers all frames, so the same seed injects a fault at the same frame number in each
run.
"""

import fcntl
import heapq
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, BinaryIO, get_type_hints

import msgspec

from pmxcfs_lab.network.links import Direction, Quality, Rule, cut_ports, ethernet_address, table
from pmxcfs_lab.node import control
from pmxcfs_lab.plan import IN_NESTED_KERNEL, NESTED_KERNEL_NICE

TICKS_PER_S = 100
FRAMES_PER_TICK = 1000


def frame_at(virtual_s: float, frames_later: int = 0) -> int:
    """Encode the moment "after `virtual_s` seconds and `frames_later` more frames" as an integer.

    The switch schedules faults with these timestamps. Every 10 ms count as 1000, and every further
    Ethernet frame counts as 1. For example, `frame_at(0.05, 3)` is 5003.

    If the frames do not arrive within 10 ms, the fault is due anyway. So it also starts on time on
    an idle network.
    """
    return round(virtual_s * TICKS_PER_S) * FRAMES_PER_TICK + frames_later


@dataclass(frozen=True, slots=True)
class TimetableEntry:
    """A scheduled start or end of a fault."""

    frame: int  # when it is due, as a timestamp from `frame_at`
    key: str  # identifies the fault whose link rules are replaced
    rules: tuple[Rule, ...]  # the new rules
    note: dict[str, Any]  # the event's description, which `Switch.fired` returns with its time


HELD_BACK_S = 0.010
"""The extra delay of a reordered frame, which lets later frames overtake it."""

BACKLOG_S_MAX = 0.5
"""The longest queueing delay on a rate-limited link. Frames beyond it are dropped."""

HEADER_SIZE = 14
"""The size of an Ethernet header. It is never corrupted, so that the frame still arrives."""

IPV4 = 0x0800
FRAME_SIZE_MAX = 65_536
BURST_MAX = 64
"""The maximum number of frames to read from one switch port before serving the other ports."""

PCAP_HEADER = struct.pack("=IHHiIII", 0xA1B2C3D4, 2, 4, 0, 0, 65_535, 1)
"""The pcap file header: magic, version, time zone, accuracy, snapshot length, link type."""


@dataclass(frozen=True, slots=True)
class Port:
    """A switch port, connected to one interface of a node."""

    node: str
    link: int  # the number of the lab network that the interface is on
    fd: int  # the file descriptor of the TAP device


@dataclass(slots=True)
class DirectionState:
    """The random generator and queueing state for traffic from one node to another.

    With the same seed, the n-th frame in this direction gets the same impairment in every run.
    """

    chance: Random
    free_s: float = 0.0  # the time at which a rate-limited link will have sent its backlog
    last_s: float = 0.0  # arrival time of the last frame that must stay in order

    def impair(self, quality: Quality, frame: bytes, now_s: float) -> list[tuple[float, bytes]]:
        """Apply loss, delay, corruption and duplication to an Ethernet frame.

        Returns the arrival time and content of each copy to deliver: none if the frame is dropped,
        two if it is duplicated.
        """
        lost, late, held, damaged, where, twice = (self.chance.random() for _ in range(6))
        if lost < quality.loss:
            return []
        at_s = now_s
        if quality.rate_kbit > 0:
            at_s = max(now_s, self.free_s) + len(frame) * 8 / (quality.rate_kbit * 1000)
            if at_s - now_s > BACKLOG_S_MAX:
                return []
            self.free_s = at_s
        at_s += (quality.delay_ms + late * quality.jitter_ms) / 1000
        if held < quality.reorder:
            at_s += HELD_BACK_S
        else:
            at_s = self.last_s = max(at_s, self.last_s)
        if damaged < quality.corrupt and len(frame) > HEADER_SIZE:
            place = HEADER_SIZE + where * (len(frame) - HEADER_SIZE)
            flipped = bytearray(frame)
            flipped[int(place)] ^= 1 << int(place % 1 * 8)
            frame = bytes(flipped)
        return [(at_s, frame)] * (2 if twice < quality.duplicate else 1)


class Switch:
    """Forwards Ethernet frames between ports, and applies current and scheduled link rules."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.ports: dict[bytes, Port] = {}
        self._shapes: dict[str, tuple[Rule, ...]] = {}
        self.sent = self.lost = 0
        self._qualities: dict[Direction, Quality] = {}
        self._cut_ports: dict[tuple[str, str], set[int]] = {}
        self._waiting: list[tuple[float, int, int, bytes]] = []  # heap of time, sequence, fd, frame
        self._delayed = 0
        self._capture: BinaryIO | None = None
        self.begin(0, [])

    def begin(self, seed: int, entries: list[TimetableEntry]) -> None:
        """Load a new schedule of fault starts and ends, and reset the clock and frame count.

        `entries` replace any earlier schedule. `seed` determines which frames are dropped, delayed
        or corrupted.
        """
        self._seed = seed
        self._states: dict[Direction, DirectionState] = {}
        self._entries = sorted(entries, key=lambda entry: entry.frame)
        self._next_frame = 0
        self._began_s = self._clock()
        self._fired: list[dict[str, Any]] = []

    def fired(self, since: int = 0) -> list[dict[str, Any]]:
        """Return the scheduled fault starts and ends that have happened so far, oldest first.

        The first `since` events are skipped. Each event is a dict with these keys:

        - "event": "inject" or "heal"
        - "fault": the fault as JSON
        - "virtual_t": when it was due, in seconds from the start of the schedule
        - "frame": the same time as an integer: 1000 per 10 ms, plus 1 per further Ethernet frame
        """
        return self._fired[since:]

    def plug(self, interface: str, node: str, link: int, node_id: int) -> None:
        """Create a TAP interface as the switch port that connects `node` to network `link`."""
        self.ports[ethernet_address(link, node_id)] = Port(node, link, open_tap(interface))

    def unplug(self, fd: int) -> None:
        """Remove a port, and drop the frames that are queued for it."""
        self.ports = {address: port for address, port in self.ports.items() if port.fd != fd}
        self._waiting = [waiting for waiting in self._waiting if waiting[2] != fd]
        heapq.heapify(self._waiting)
        os.close(fd)

    def shape(self, key: str, rules: tuple[Rule, ...]) -> None:
        """Set the traffic rules (loss, delay, ...) of the network fault named `key`.

        They replace that fault's earlier rules, so empty `rules` end the fault.
        """
        self._shapes.pop(key, None)
        if rules:
            self._shapes[key] = rules
        self._qualities = table(self._shapes)
        self._cut_ports = cut_ports(self._shapes)

    def shapes(self) -> dict[str, tuple[Rule, ...]]:
        """Return the active traffic rules (loss, delay, ...), keyed by the fault that set them."""
        return self._shapes

    def capture(self, path: str | None) -> None:
        """Start capturing all frames to a pcap file, or stop capturing if `path` is None."""
        if self._capture is not None:
            self._capture.close()
        self._capture = None if path is None else Path(path).open("wb")  # noqa: SIM115
        if self._capture is not None:
            self._capture.write(PCAP_HEADER)

    def read_port(self, port: Port) -> None:
        """Forward up to BURST_MAX frames from a port; OSError if its interface is gone."""
        with suppress(BlockingIOError):
            for _ in range(BURST_MAX):
                self._receive(port, os.read(port.fd, FRAME_SIZE_MAX))

    def pass_time(self) -> float | None:
        """Start or end the scheduled faults that are due, and deliver frames whose delay is over.

        Returns the seconds until this method must be called again, or None if nothing is pending.
        """
        now_s = self._clock()
        tick = int((now_s - self._began_s) * TICKS_PER_S)
        # Each new tick advances the timestamp. So an event that waits for three more frames
        # happens at the next tick, even if those frames never arrive.
        self._next_frame = max(self._next_frame, tick * FRAMES_PER_TICK)
        self._fire()
        while self._waiting and self._waiting[0][0] <= now_s:
            _, _, fd, frame = heapq.heappop(self._waiting)
            _write(fd, frame)
        pauses_s = [self._waiting[0][0] - now_s] if self._waiting else []
        pauses_s += [1 / TICKS_PER_S] if self._entries else []
        return min(pauses_s, default=None)

    def now(self) -> Mapping[str, float]:
        """Return the switch's clock and traffic counters.

        - "virtual_t": the seconds since the switch started, or last loaded a fault schedule
        - "frame": a timestamp that jumps to the next multiple of 1000 every 10 ms, and advances by
          1 per Ethernet frame in between
        - "sent": how many Ethernet frames the nodes have sent
        - "lost": how many Ethernet frames were dropped by faults
        """
        return {**self._moment(self._next_frame), "sent": self.sent, "lost": self.lost}

    def _moment(self, frame: int) -> Mapping[str, float]:
        return {"virtual_t": frame // FRAMES_PER_TICK / TICKS_PER_S, "frame": frame}

    def _fire(self) -> None:
        """Start or end the scheduled faults whose time has come, and record these events."""
        while self._entries and self._entries[0].frame <= self._next_frame:
            entry = self._entries.pop(0)
            self.shape(entry.key, entry.rules)
            self._fired.append({**entry.note, **self._moment(entry.frame)})

    def _receive(self, port: Port, frame: bytes) -> None:
        self._fire()
        self._next_frame += 1
        self.sent += 1
        if self._capture is not None:
            now_us = time.time_ns() // 1000
            size = len(frame)
            head = struct.pack("=IIII", now_us // 1_000_000, now_us % 1_000_000, size, size)
            self._capture.write(head + frame)
        target = self.ports.get(frame[:6])
        if target is not None:
            self._forward(port, target, frame)
        elif frame[0] & 1:  # broadcast or multicast
            for other in self.ports.values():
                if other.link == port.link and other.fd != port.fd:
                    self._forward(port, other, frame)

    def _forward(self, port: Port, target: Port, frame: bytes) -> None:
        direction = (port.node, target.node, port.link)
        if (cut := self._cut_ports.get(direction[:2])) and not cut.isdisjoint(_ports_of(frame)):
            self.lost += 1
            return
        quality = self._qualities.get(direction)
        if quality is None:
            _write(target.fd, frame)
            return
        now_s = self._clock()
        if direction not in self._states:
            self._states[direction] = DirectionState(Random(f"{self._seed}/{direction}"))
        copies = self._states[direction].impair(quality, frame, now_s)
        if not copies:
            self.lost += 1
        for at_s, arriving in copies:
            if at_s <= now_s:
                _write(target.fd, arriving)
            else:
                self._delayed += 1  # keeps frames with equal arrival times in order
                heapq.heappush(self._waiting, (at_s, self._delayed, target.fd, arriving))


def _ports_of(frame: bytes) -> tuple[int, ...]:
    """Return the source and destination port of a frame with TCP or UDP over IPv4."""
    with suppress(struct.error):
        kind, length, fragment, protocol = struct.unpack_from("!12xHB5xHxB", frame)
        is_first = fragment & 0x1FFF == 0
        if kind == IPV4 and is_first and protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
            return struct.unpack_from("!HH", frame, HEADER_SIZE + 4 * (length & 0xF))
    return ()


def _write(fd: int, frame: bytes) -> None:
    """Deliver a frame, unless the node's interface is down or gone."""
    with suppress(OSError):
        os.write(fd, frame)


TUNSETIFF = 0x400454CA
IFF_TAP, IFF_NO_PI = 0x0002, 0x1000

PRIORITY = os.sched_get_priority_max(os.SCHED_RR)
"""The switch's real-time priority. It equals corosync's, since all nodes wait for the switch."""


def open_tap(name: str) -> int:
    """Create a TAP device and return its descriptor, which reads and writes Ethernet frames.

    The descriptor is non-blocking. Closing it removes the device.
    """
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return fd


REQUESTS = ("plug", "shape", "shapes", "begin", "fired", "now", "capture")
"""The methods of `Switch` that control requests may call."""


def answer(switch: Switch, connection: socket.socket) -> object:
    """Read and execute a control request, and return its result."""
    operation, given = control.read(connection)
    if operation not in REQUESTS:
        raise ValueError(f"unknown request {operation}")
    method = getattr(switch, operation)
    types = get_type_hints(method)
    return method(**{name: msgspec.convert(value, types[name]) for name, value in given.items()})


def serve(listener: socket.socket) -> None:
    """Forward frames and answer control requests forever, in a single thread."""
    switch = Switch()
    while True:
        ports = {port.fd: port for port in switch.ports.values()}
        waited = [*ports, listener.fileno()]
        readable, _, _ = select.select(waited, [], [], switch.pass_time())
        for fd in readable:
            if fd not in ports:
                connection, _ = listener.accept()
                with connection:
                    control.reply(connection, partial(answer, switch, connection))
                continue
            try:
                switch.read_port(ports[fd])
            except OSError:  # the node is gone, and its interface with it
                switch.unplug(fd)


def main() -> None:
    """Run the switch until it is killed."""
    if IN_NESTED_KERNEL:
        os.nice(NESTED_KERNEL_NICE)
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(PRIORITY))
    serve(control.listen(Path(sys.argv[1])))


if __name__ == "__main__":
    main()
