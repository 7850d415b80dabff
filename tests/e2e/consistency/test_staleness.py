"""No read is stale by more than a second, with readers and writers on all three nodes.

``make suite SUITE=staleness READS=1000000`` runs it for longer.
"""

import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pytest
from pmxcfs_lab.provider import Capability

from pmxcfs.daemon.fuse.inodes import CACHE_S
from tests.e2e.consistency import stale_worker
from tests.e2e.nodes import PYTHON

LEGAL_FOR_S = max(1.0, CACHE_S)
"""How long the old content may still be read after a write was acknowledged."""


@dataclass(frozen=True, slots=True)
class Written:
    """One write to a file, with its content and the start and end time of the call."""

    file: str
    text: str
    start_s: float
    end_s: float


@dataclass(frozen=True, slots=True)
class Seen:
    """Consecutive reads of the same content: the end of the first and the start of the last."""

    file: str
    text: str
    first_end_s: float
    last_start_s: float


def illegal(seen, writes):
    """Describe each read that returned stale or impossible content.

    Content may be read from the start of its write until a second after a later write was
    acknowledged. A write counts as later if it began after the first was acknowledged.
    """
    by_text = {(write.file, write.text): write for write in writes}
    by_file = {}
    for write in writes:
        by_file.setdefault(write.file, []).append(write)
    for read in seen:
        own = by_text.get((read.file, read.text))
        if own is None:
            yield f"{read}: nobody wrote that"
        elif read.first_end_s < own.start_s:
            yield f"{read}: not written yet, {own}"
        else:
            later = (other.end_s for other in by_file[read.file] if other.start_s > own.end_s)
            age_s = read.last_start_s - min(later, default=read.last_start_s)
            if age_s > LEGAL_FOR_S:
                yield f"{read}: {age_s:.3f} s too old, {own}"


READS_MIN = int(os.environ.get("STALENESS_READS", "20000"))
READERS_PER_NODE = 1
FILES = ("small.1", "small.2", "pages.1", "replaced.1", "replaced.2")
STEP_S = 6.0
STEPS_MAX = 1000
ENDS_WITHIN_S = 120.0

DIRECTORY = Path("/etc/pve/stale")


class Worker:
    """A reader or writer process on a node."""

    def __init__(self, lab, node, role, name):
        command = [PYTHON, stale_worker.__file__, role, name, str(DIRECTORY)]
        self._process = subprocess.Popen(
            lab.attach_argv(node, command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def begin(self):
        assert self._process.stdout is not None
        assert self._process.stdin is not None
        assert self._process.stdout.readline() == "ready\n"
        self._process.stdin.write(" ".join(FILES) + "\n")
        self._process.stdin.flush()

    def end(self):
        out, _ = self._process.communicate(timeout=ENDS_WITHIN_S)
        assert self._process.returncode == 0
        return json.loads(out)


def _make_files(lab):
    """Create every file with its initial content; return these writes."""
    start_s = time.monotonic()
    made = []
    for turn, file in enumerate(FILES):
        text = stale_worker.text_of("first", turn, file.partition(".")[0])
        path = DIRECTORY / file
        done = lab.exec("node1", "sh", "-c", f"cat >{path}", stdin=text)
        assert done.exit_status == 0, done.stderr
        line = text[: stale_worker.LINE_BYTES - 1].decode()
        made.append(Written(file, line, start_s, time.monotonic()))
    return made


@pytest.mark.lab_has(Capability.SHARED_FOLDERS)
def test_no_read_is_stale_by_more_than_a_second(lab, nodes):
    assert nodes["node1"].run(f"mkdir -p {DIRECTORY}").rc == 0
    writes = _make_files(lab)
    lab.trees_are_equal()
    reads = steps = 0
    while reads < READS_MIN and steps < STEPS_MAX:
        steps += 1
        writers = [Worker(lab, node, "write", f"{node[-1]}w{steps}") for node in nodes]
        readers = [
            Worker(lab, node, "read", f"{node}-{number}")
            for node in nodes
            for number in range(READERS_PER_NODE)
        ]
        for worker in (*writers, *readers):
            worker.begin()
        time.sleep(STEP_S)  # the duration of the workload, not a wait for a condition
        told = [worker.end() for worker in (*writers, *readers)]
        writes += [Written(*write) for one in told for write in one.get("writes", ())]
        seen = [Seen(*run) for one in told for run in one.get("runs", ())]
        reads += sum(one.get("reads", 0) for one in told)
        wrong = list(illegal(seen, writes))
        assert wrong == [], f"{len(wrong)} of {len(seen)}: {wrong[:5]}"
        print(f"{reads} reads, {len(writes)} writes, none wrong", file=sys.stderr, flush=True)
        writes = _still_there(writes)
    assert reads >= READS_MIN
    lab.trees_are_equal()


def _still_there(writes):
    """Return the writes that later reads may see, because no other write definitely followed."""
    last_start_s = {file: max(w.start_s for w in writes if w.file == file) for file in FILES}
    return [write for write in writes if write.end_s >= last_start_s[write.file]]


FIRST, SECOND = Written("f", "1", 10.0, 10.1), Written("f", "2", 11.0, 11.1)


@pytest.mark.parametrize(
    "read",
    [Seen("f", "1", 10.0, 12.0), Seen("f", "2", 11.0, 99.0), Seen("f", "2", 12.2, 99.0)],
)
def test_checker_accepts_legal_reads(read):
    assert list(illegal([read], [FIRST, SECOND])) == []


@pytest.mark.parametrize(
    "read",
    [
        Seen("f", "1", 10.5, 11.1 + LEGAL_FOR_S + 0.01),
        Seen("f", "2", 10.9, 99.0),
        Seen("f", "3", 10.9, 12.0),
        Seen("f", "", 10.9, 12.0),
    ],
)
def test_checker_rejects_illegal_reads(read):
    assert len(list(illegal([read], [FIRST, SECOND]))) == 1


WRITE_UNTIL_THE_INPUT_ENDS = """
import itertools, os, select, sys
file = os.open(sys.argv[1], os.O_WRONLY)
for turn in itertools.takewhile(lambda _: not select.select([0], [], [], 0)[0], itertools.count()):
    os.pwrite(file, b"%08d" % turn, 0)
"""
SEE_100_TEXTS = """
import pathlib, sys, time
texts = set()
while len(texts) < 100:
    texts.add(pathlib.Path(sys.argv[1]).read_bytes())
    time.sleep(0.002)
"""
SET_WHEN_TOLD = """
import os, sys
file = os.open(sys.argv[1], os.O_RDWR)
os.read(file, 9)
print("read", flush=True)
sys.stdin.readline()
%s
"""


def test_reader_sees_updates_during_continuous_writes(lab, nodes):
    path = "/etc/pve/restless"
    assert nodes["node1"].run(f"echo 00000000 >{path}").rc == 0
    lab.trees_are_equal()
    write = lab.attach_argv("node1", [PYTHON, "-c", WRITE_UNTIL_THE_INPUT_ENDS, path])
    with subprocess.Popen(write, stdin=subprocess.PIPE) as writer:
        lab.run("node2", PYTHON, "-c", SEE_100_TEXTS, path, timeout_s=60)
    assert writer.returncode == 0


@pytest.mark.parametrize("call", ["utime(file)", "fchmod(file, 0o640)", "ftruncate(file, 4)"])
def test_setattr_does_not_keep_stale_content_cached(lab, nodes, call):
    """The kernel adopts the mtime in the setattr reply, so later it detects no change."""
    path = "/etc/pve/flag"
    assert nodes["node1"].run(f"printf old1 >{path}").rc == 0
    lab.trees_are_equal()
    program = SET_WHEN_TOLD % f"os.{call}"
    with subprocess.Popen(
        lab.attach_argv("node2", [PYTHON, "-c", program, path]),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as setter:
        assert setter.stdout is not None
        assert setter.stdout.readline() == b"read\n"
        assert nodes["node1"].run(f"printf new1 >{path}").rc == 0
        time.sleep(0.3)  # node 2 has the change by now, and has not read the file
        setter.communicate(b"\n", timeout=ENDS_WITHIN_S)
    assert setter.returncode == 0
    time.sleep(1.2)  # longer than the attribute cache timeout
    assert nodes["node2"].run(f"cat {path}").stdout == "new1"
