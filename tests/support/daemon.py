"""Runs the daemon as a subprocess, with all its paths in one directory."""

import contextlib
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE

NODE_NAME = "testnode"
WITHIN_S = 15 * PATIENCE

_REPOSITORY = Path(__file__).parents[2]
_COMPLAINTS = ("] warning:", "] error:", "] crit:")


class Daemon:
    """One daemon; start it, use ``mountpoint``, stop it."""

    def __init__(self, directory, node_name=NODE_NAME, binding=None):
        self.binding = binding
        self.node_name = node_name
        self.mountpoint = directory / "mnt"
        self.state_dir = directory / "state"
        self.run_dir = directory / "run"
        self.corosync_conf = directory / "corosync.conf"
        self.ipc_name = f"pve2-{hashlib.sha256(bytes(directory)).hexdigest()[:16]}"
        self.rrd_dir = directory / "rrd"
        self.rrdcached_socket = directory / "rrdcached.sock"
        self.environment = {}
        """Additional environment variables for the daemon."""
        self.log = []
        self._process = None
        self._reader = None

    @property
    def command(self):
        program = [sys.executable, "-W", "error::DeprecationWarning", "-m", "pmxcfs", "-f"]
        return [*program, *self.options]

    @property
    def options(self):
        """Return the options that give the daemon its private paths and names."""
        return [
            *("--mountpoint", str(self.mountpoint)),
            *("--state-dir", str(self.state_dir)),
            *("--run-dir", str(self.run_dir)),
            *("--corosync-conf", str(self.corosync_conf)),
            *("--rrd-dir", str(self.rrd_dir)),
            *("--rrdcached-socket", str(self.rrdcached_socket)),
            *("--nodename", self.node_name),
            *("--ipc-name", self.ipc_name),
            *(("--fuse-binding", self.binding) if self.binding else ()),
        ]

    @property
    def complaints(self):
        """Return the warnings and errors that the daemon has logged.

        Warnings about a duplicate VMID or an unknown request are omitted: tests provoke them.
        """
        complaints = [line for line in self.log if any(word in line for word in _COMPLAINTS)]
        provoked = ("or use another VMID", "an unknown IPC request")
        return [line for line in complaints if not any(words in line for words in provoked)]

    @property
    def is_mounted(self):
        mounts = Path("/proc/self/mountinfo").read_text().splitlines()
        return any(line.split()[4] == str(self.mountpoint) for line in mounts)

    @property
    def pid(self):
        assert self._process is not None
        return self._process.pid

    def start(self, *options, without_network=False, through=()):
        """Start the daemon, and wait until it logs that it is ready.

        With ``without_network`` it cannot reach any corosync on this machine. ``through`` is a
        wrapper command that executes the daemon.
        """
        prefix = [*(["unshare", "--net"] if without_network else []), *through]
        self._process = subprocess.Popen(
            [*prefix, *self.command, *options],
            cwd=_REPOSITORY,
            env=os.environ | self.environment,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )
        assert self._process.stderr is not None
        for line in self._process.stderr:
            self.log.append(line.rstrip())
            if "] info: ready" in line or '"message": "ready"' in line:
                break
        else:
            raise AssertionError("the daemon did not start: " + "\n".join(self.log))
        self._reader = threading.Thread(target=self._read, args=(self._process.stderr,))
        self._reader.start()

    def fail_to_start(self, *options):
        """Start the daemon, expect it to fail, and return its error output."""
        ended = subprocess.run(
            [*self.command, *options],
            cwd=_REPOSITORY,
            capture_output=True,
            text=True,
            timeout=2 * WITHIN_S,  # it waits 10 s for a predecessor that may be ending
            check=False,
        )
        assert ended.returncode == 255, ended.stderr
        return ended.stderr

    def stop(self, number=signal.SIGTERM):
        """Send the daemon a signal, and return its exit status."""
        os.kill(self.pid, number)
        return self.wait()

    def wait(self):
        """Wait for the daemon to exit; return its exit status."""
        assert self._process is not None
        status = self._process.wait(WITHIN_S)
        if self._reader is not None:
            self._reader.join(WITHIN_S)
        if self._process.stderr is not None:
            self._process.stderr.close()
        return status

    def kill(self):
        """Kill the daemon with SIGKILL, if it is running."""
        if self._process is not None:
            if self._process.poll() is None:
                self._process.kill()
            self.wait()

    def detach(self):
        """Lazily unmount the daemon's mount, if there is one."""
        while self.is_mounted:
            subprocess.run(["umount", "--lazy", str(self.mountpoint)], check=True)

    @property
    def is_running(self):
        """Whether the daemon's process is running."""
        return self._process is not None and self._process.poll() is None

    def assert_waits_in_system_calls_only(self):
        """Check that a thread waits for a disk, and that none does so in a page fault.

        On older kernels, a page fault that waits would block the event loop's next mmap().
        """
        calls = []
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
                if "State:\tD" in (thread / "status").read_text():
                    calls.append((thread / "syscall").read_text().split()[0])
        assert calls, "no thread waits"
        assert "-1" not in calls, f"a thread waits in a page fault: {calls}"

    def assert_alive(self):
        assert self._process is not None
        assert self._process.poll() is None, "\n".join(self.log)

    def status(self):
        """Return the report from the daemon's status socket."""
        with contextlib.closing(socket.socket(socket.AF_UNIX)) as client:
            client.settimeout(WITHIN_S)
            client.connect(str(self.run_dir / "status.sock"))
            with client.makefile() as text:
                answer = json.loads(text.readline())
        return answer

    def _read(self, lines):
        for line in lines:
            self.log.append(line.rstrip())
