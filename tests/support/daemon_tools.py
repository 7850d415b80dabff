"""Helpers that use a daemon's IPC service as any user, and inspect its processes."""

import json
import subprocess
import sys
from pathlib import Path

from pmxcfs_lab.ipc_client import IpcConnection

from tests.support import ipc_tool

WITHIN_S = 30
Answer = tuple[int, bytes]


def connect(daemon, buffer_bytes=1 << 20):
    """Return a connection as root."""
    return IpcConnection(daemon.ipc_name.encode(), buffer_bytes)


def ask_as(uid, gid, daemon, questions):
    """Send IPC requests as a user; return the answers, or the errno of a refused connection."""
    script = Path(ipc_tool.__file__).read_text()
    asked = subprocess.run(
        [sys.executable, "-c", script, "ask", daemon.ipc_name, str(uid), str(gid)],
        input=json.dumps([(number, payload.hex()) for number, payload in questions]),
        capture_output=True,
        text=True,
        timeout=WITHIN_S,
        check=True,
    )
    answers = json.loads(asked.stdout)
    if isinstance(answers, int):
        return answers
    return [(error, bytes.fromhex(payload)) for error, payload in answers]


def proxy_of(daemon):
    """Return the process id of the daemon's proxy."""
    lists = Path(f"/proc/{daemon.pid}/task").glob("*/children")
    children = [int(pid) for listed in lists for pid in listed.read_text().split()]
    (proxy,) = [
        pid
        for pid in children
        if b"pmxcfs.daemon.ipc.proxy" in Path(f"/proc/{pid}/cmdline").read_bytes()
    ]
    return proxy


def shared_memory_of(proxy):
    """Return the names of the directories that a proxy has for its clients."""
    return {path.name for path in Path("/dev/shm").glob(f"qb-{proxy}-*")}


def descriptors_of(pid):
    """Return how many descriptors a process has open."""
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def resident_kib_of(pid):
    """Return the resident memory of a process."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0])
