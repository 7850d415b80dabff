"""Runs workloads on a mount at full speed. It runs on a node, and uses only the standard library.

    fs_load.py SCALE [WORKLOAD...]    default: all that need no pause

Prints one JSON object. For each workload it has the operations per second, the 50th and 99th
latency percentiles in microseconds and, for writes, the write amplification (bytes to disk per byte
written). The 4 KiB file, 1000 guests and the lock directory are created first. Operations that the
kernel serves from its cache are also measured on tmpfs, as an upper bound.
"""

import json
import multiprocessing
import os
import shutil
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

MOUNT = Path("/etc/pve")
BENCH = MOUNT / "bench"
GUESTS = MOUNT / "nodes" / os.uname().nodename / "qemu-server"
LOCKS = MOUNT / "priv/lock"
MEMORY = Path("/dev/shm/pmxcfs-bench")
PID_FILE = Path("/run/pve-cluster.pid")
KIB = b"0123456789abcde\n" * 64
SEQUENTIAL_BYTES = 512_000

PAUSE_S = 2.0
"""The pause between two changes. In everyday use most changes are isolated."""

Work = Callable[[int], object]


class Measured:
    """The latencies of single operations in nanoseconds, and the total elapsed time."""

    def __init__(self, latencies_ns: list[int], took_ns: int, written_bytes: int = 0) -> None:
        self.latencies_ns = sorted(latencies_ns)
        self.took_ns = took_ns
        self.written_bytes = written_bytes

    def row(self, disk_bytes: int) -> dict[str, float]:
        """Return the rate and the latency percentiles."""
        count = len(self.latencies_ns)
        row = {
            "ops_s": count / self.took_ns * 1e9,
            "mean_us": self.took_ns / count / 1e3,
            "p50_us": self.latencies_ns[count // 2] / 1e3,
            "p99_us": self.latencies_ns[int(count * 0.99)] / 1e3,
        }
        if self.written_bytes:
            row["disk_bytes_per_byte"] = disk_bytes / self.written_bytes
        return row


def repeat(count: int, work: Work, written_bytes: int = 0) -> Measured:
    """Run an operation repeatedly, and measure each call."""
    latencies = []
    began = time.perf_counter_ns()
    for index in range(count):
        before = time.perf_counter_ns()
        work(index)
        latencies.append(time.perf_counter_ns() - before)
    return Measured(latencies, time.perf_counter_ns() - began, written_bytes)


def after_pauses(scale: float, work: Work) -> Measured:
    """Run an operation several times, each after a pause. The rate is based on the median."""
    latencies = []
    for index in range(times(10, scale)):
        time.sleep(PAUSE_S)
        latencies += repeat(1, lambda _, index=index: work(index)).latencies_ns
    return Measured(latencies, statistics.median_low(latencies) * len(latencies))


def side_by_side(processes: int, count: int, work: Callable[[int, int], object]) -> Measured:
    """Run an operation repeatedly in several processes that start at the same time."""
    barrier, results = multiprocessing.Barrier(processes), multiprocessing.SimpleQueue()

    def run(number: int) -> None:
        barrier.wait()
        began = time.perf_counter_ns()
        latencies_ns = repeat(count, lambda index: work(number, index)).latencies_ns
        results.put((began, time.perf_counter_ns(), latencies_ns))

    workers = [multiprocessing.Process(target=run, args=(n,)) for n in range(processes)]
    for worker in workers:
        worker.start()
    done = [results.get() for _ in workers]
    latencies = [latency for _, _, each in done for latency in each]
    took_ns = max(ended for _, ended, _ in done) - min(began for began, _, _ in done)
    for worker in workers:
        worker.join()
    return Measured(latencies, took_ns)


def read_whole(path: Path) -> int:
    """Open, read and close a file."""
    handle = os.open(path, os.O_RDONLY)
    try:
        size = 0
        while data := os.read(handle, 131072):
            size += len(data)
        return size
    finally:
        os.close(handle)


def reader(directory: Path) -> Work:
    """Return a function that opens, reads and closes the 4 KiB file, without pathlib's overhead."""
    path = str(directory / "small")

    def read_small(index: int) -> None:
        handle = os.open(path, os.O_RDONLY)
        os.read(handle, 8192)
        os.close(handle)

    return read_small


def make_file(path: Path, data: bytes, flags: int = os.O_TRUNC) -> None:
    """Create a file, write to it, and close it."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o640)
    os.write(handle, data)
    os.close(handle)


def replace_file(path: Path) -> None:
    """Write a temporary file and rename it, as the management tools do."""
    temporary = path.with_name(f"{path.name}.tmp.{os.getpid()}")
    make_file(temporary, KIB, os.O_EXCL)
    temporary.rename(path)


def write_in_pieces(size: int) -> Measured:
    """Write a fixed amount of data in chunks of the given size."""
    path = BENCH / "pieces"
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o640)
    measured = repeat(SEQUENTIAL_BYTES // size, lambda index: os.write(handle, b"x" * size))
    began = time.perf_counter_ns()
    os.close(handle)
    measured.took_ns += time.perf_counter_ns() - began
    measured.written_bytes = SEQUENTIAL_BYTES // size * size
    path.unlink()
    return measured


def lister(directory: Path) -> Work:
    """Return a function that lists a directory and stats each entry."""
    top = str(directory)

    def stat_listing(index: int) -> None:
        for name in os.listdir(top):  # noqa: PTH208
            os.stat(f"{top}/{name}")  # noqa: PTH116

    return stat_listing


def take_lock(index: int) -> None:
    """Create and remove a lock directory."""
    (LOCKS / "bench").mkdir()
    (LOCKS / "bench").rmdir()


def refresh_lock(scale: float, *, is_paused: bool = False) -> Measured:
    """Refresh a lock that is held."""
    lock = LOCKS / "held"
    lock.mkdir(exist_ok=True)
    if is_paused:
        measured = after_pauses(scale, lambda index: os.utime(lock))
    else:
        measured = repeat(times(1000, scale), lambda index: os.utime(lock))
    lock.rmdir()
    return measured


def times(count: int, scale: float) -> int:
    """Return the scaled number of repetitions, at least five."""
    return max(5, int(count * scale))


def unlink_all(scale: float) -> Measured:
    """Remove files that were created beforehand."""
    paths = [BENCH / f"gone{index}" for index in range(times(300, scale))]
    for path in paths:
        make_file(path, KIB)
    return repeat(len(paths), lambda index: paths[index].unlink())


def created(scale: float) -> Measured:
    """Create new files of 1 KiB."""
    count = times(300, scale)
    measured = repeat(count, lambda index: make_file(BENCH / f"new{index}", KIB), count * 1024)
    for index in range(count):
        (BENCH / f"new{index}").unlink()
    return measured


def replaced(scale: float) -> Measured:
    """Replace one file over and over."""
    count = times(300, scale)
    return repeat(count, lambda index: replace_file(BENCH / "one"), count * 1024)


def replace_under_lock(index: int) -> None:
    """Replace a file under a cluster lock, as ``cfs_lock_file`` does."""
    (LOCKS / "bench").mkdir()
    replace_file(BENCH / "one")
    (LOCKS / "bench").rmdir()


def created_guests(scale: float) -> Measured:
    """Save the configurations of new guests."""
    paths = [GUESTS / f"{20_000 + index}.conf" for index in range(times(300, scale))]
    measured = repeat(len(paths), lambda index: replace_file(paths[index]), len(paths) * 1024)
    for path in paths:
        path.unlink()
    return measured


SMALL = str(BENCH / "small")
read_small = reader(BENCH)

WORKLOADS: dict[str, Callable[[float], Measured]] = {
    "stat": lambda s: repeat(times(5000, s), lambda index: os.stat(SMALL)),  # noqa: PTH116
    "open+read+close 4 KiB": lambda s: repeat(times(3000, s), reader(BENCH)),
    "the same, 4 processes": lambda s: side_by_side(
        4, times(1500, s), lambda number, index: read_small(index)
    ),
    "open+read+close 4 KiB in memory": lambda s: repeat(times(3000, s), reader(MEMORY)),
    "listdir of 1000": lambda s: repeat(times(50, s), lambda index: os.listdir(GUESTS)),  # noqa: PTH208
    "listdir + stat of 1000": lambda s: repeat(times(10, s), lister(GUESTS)),
    "listdir + stat of 1000 in memory": lambda s: repeat(times(10, s), lister(MEMORY)),
    "read 512 000 bytes": lambda s: repeat(times(100, s), lambda i: read_whole(BENCH / "large")),
    "create + write 1 KiB + close": created,
    "unlink": unlink_all,
    "tmp file + rename 1 KiB": replaced,
    "the same, 4 writers": lambda s: side_by_side(
        4, times(100, s), lambda number, index: replace_file(BENCH / f"of{number}")
    ),
    "tmp file + rename under a lock": lambda s: repeat(times(300, s), replace_under_lock),
    "tmp file + rename to a new guest": created_guests,
    "512 000 bytes in 512-byte writes": lambda s: write_in_pieces(512),
    "512 000 bytes in 128 KiB writes": lambda s: write_in_pieces(131072),
    "lock: mkdir + rmdir": lambda s: repeat(times(300, s), take_lock),
    "lock: refresh": refresh_lock,
    "read .version": lambda s: repeat(times(1500, s), lambda i: read_whole(MOUNT / ".version")),
    "read .members": lambda s: repeat(times(1500, s), lambda i: read_whole(MOUNT / ".members")),
    "read .vmlist": lambda s: repeat(times(500, s), lambda i: read_whole(MOUNT / ".vmlist")),
}

AFTER_A_PAUSE: dict[str, Callable[[float], Measured]] = {
    "lock: refresh, after a pause": lambda s: refresh_lock(s, is_paused=True),
    "lock: mkdir + rmdir, after a pause": lambda s: after_pauses(s, take_lock),
    "tmp file + rename 1 KiB, after a pause": lambda s: after_pauses(
        s, lambda index: replace_file(BENCH / "one")
    ),
}


def furnish() -> None:
    """Create the files and directories that the workloads use."""
    for directory in (BENCH, GUESTS, LOCKS):
        directory.mkdir(parents=True, exist_ok=True)
    make_file(BENCH / "small", KIB * 4)
    (BENCH / "large").write_bytes(b"y" * SEQUENTIAL_BYTES)
    if len(os.listdir(GUESTS)) < 1000:  # noqa: PTH208
        for number in range(10_000, 11_000):
            make_file(GUESTS / f"{number}.conf", b"name: vm%d\nmemory: 512\n" % number)
    MEMORY.mkdir()
    make_file(MEMORY / "small", KIB * 4)
    for number in range(999):
        make_file(MEMORY / f"{number}.conf", b"name: vm%d\nmemory: 512\n" % number)


def disk_bytes() -> int:
    """Return the number of bytes that the daemon has written to disk so far."""
    counters = Path(f"/proc/{PID_FILE.read_text().strip()}/io").read_text()
    return int(dict(line.split(": ") for line in counters.splitlines())["write_bytes"])


def main() -> None:
    """Run the workloads named on the command line, or the default ones."""
    scale, names = float(sys.argv[1]), sys.argv[2:] or list(WORKLOADS)
    rows = {}
    try:
        furnish()
        for name in names:
            before = disk_bytes()
            measured = (WORKLOADS | AFTER_A_PAUSE)[name](scale)
            rows[name] = measured.row(disk_bytes() - before)
    finally:
        shutil.rmtree(MEMORY, ignore_errors=True)
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
