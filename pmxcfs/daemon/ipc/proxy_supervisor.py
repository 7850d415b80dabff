"""Starts and supervises the IPC proxy; ``DaemonChannel`` handles the requests that it forwards.

The proxy is a child process that accepts the libqb clients. If it dies or hangs, it is restarted,
and the mounted file system keeps working.
"""

import os
import shutil
import signal
import socket
import subprocess
from errno import EADDRINUSE
from pathlib import Path
from select import PIPE_BUF
from typing import NoReturn

import trio

from pmxcfs.core.advice import Recipe
from pmxcfs.core.host.children import start_module
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.ipc.channel import FORMAT, PING
from pmxcfs.daemon.ipc.daemon_channel import DaemonChannel, Responder
from pmxcfs.daemon.ipc.freshness import SharedPage
from pmxcfs.daemon.loop.event_loop import serve_readable
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.timer import IDLE_PERIOD_S, sleep_until_tick
from pmxcfs.daemon.process.installation import installation_id

log = get_logger("ipcs")

RESTART_PAUSE_S = 1.0
PING_PERIOD_S = IDLE_PERIOD_S
"""How often the proxy gets a heartbeat."""

HEARTBEAT_STEPS_MAX = 20
HEARTBEAT_STEP_S = 0.5
"""The proxy is killed if it does not answer a heartbeat within HEARTBEAT_STEPS_MAX such waits."""

END_WAIT_S_MAX = 2.0
END_POLL_S = 0.01

SHARED_MEMORY = Path("/dev/shm")

_Process = subprocess.Popen[bytes]


class IpcService:
    """Runs the IPC service by starting the proxy process, and restarting it if it dies or hangs.

    Root and the group ``gid`` may connect to the service.

    Attributes:
        trouble: why clients cannot connect; None if no problem is known.
        page: the memory that is shared with the proxy. ``Freshness`` must keep it up to date.
    """

    def __init__(self, name: str, gid: int, answer: Responder) -> None:
        self.trouble: str | None = None
        self.page = SharedPage()
        self._name = name
        self._gid = gid
        self._answer = answer
        self._heartbeat_answered = trio.Event()
        self._first_start_done = trio.Event()
        self._has_logged_error = False
        self._installation = installation_id()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the IPC proxy, and restart it whenever it exits, until cancelled.

        ``task_status`` is notified once clients can connect, or once the first start has failed:
        the daemon serves the file system even without IPC.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_forever)
            await self._first_start_done.wait()
            task_status.started()

    async def _serve_forever(self) -> NoReturn:
        while True:
            self._heartbeat_answered = trio.Event()
            try:
                await self._report_exit(await self._serve_once())
            except* OSError as failures:  # for example if no process can be started
                self.trouble = str(failures.exceptions[0])
                log.warning("the IPC service cannot start, retrying", error=self.trouble)
            except* Exception as failures:
                # The file system is more important than this service.
                self.trouble = (
                    "an unexpected error occurred in the IPC service (see the pmxcfs log)"
                )
                log.exception("the IPC service failed, restarting it", exc_info=failures)
            self._first_start_done.set()
            await trio.sleep(RESTART_PAUSE_S)

    async def _serve_once(self) -> _Process:
        """Start one proxy process, and answer its requests until the process exits.

        If this task is cancelled, it closes the connection, which makes the proxy exit.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            process = await in_thread(self._start, theirs)
        channel = DaemonChannel(ours, self.page, self._answer, self._note_heartbeat)
        try:
            async with trio.open_nursery() as watching:
                watching.start_soon(self._watch, process, channel)
                watching.start_soon(channel.run_sender)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(channel.serve)
                    nursery.start_soon(_log_stderr, process)
                watching.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                channel.close()
                await _wait_for_exit(process)
                if process.returncode is None:
                    process.kill()
                    await _wait_for_exit(process)
            _remove_shared_memory(process.pid)
        return process

    def _start(self, proxy_end: socket.socket) -> _Process:
        descriptors = proxy_end.fileno(), self.page.fd
        return start_module(
            "pmxcfs.daemon.ipc.proxy",
            descriptors,
            self._name,
            str(self._gid),
            FORMAT,
            stderr=subprocess.PIPE,
        )

    async def _watch(self, process: _Process, channel: DaemonChannel) -> None:
        """Send heartbeats to the proxy, and kill it if it stops responding."""
        while await self._wait_for_heartbeat():
            await sleep_until_tick(PING_PERIOD_S)
            self._heartbeat_answered = trio.Event()
            channel.send(PING)
        log.warning("the IPC proxy process is not responding: killing it", pid=process.pid)
        process.kill()

    async def _wait_for_heartbeat(self) -> bool:
        """Wait for the IPC proxy to answer a heartbeat; return false after a timeout.

        The timeout is measured as a number of short waits, not as elapsed time. So a long pause of
        the daemon itself counts as one wait, and does not make the proxy look unresponsive.
        """
        for _ in range(HEARTBEAT_STEPS_MAX):
            with trio.move_on_after(HEARTBEAT_STEP_S):
                await self._heartbeat_answered.wait()
                return True
        return False

    def _note_heartbeat(self) -> None:
        self.trouble = None
        self._heartbeat_answered.set()
        self._first_start_done.set()

    async def _report_exit(self, process: _Process) -> None:
        status = process.returncode
        if status == EADDRINUSE:
            self.trouble = f"another process already uses the IPC service name {self._name}"
            if not self._has_logged_error:
                log.error(
                    "another process already serves IPC clients under this service name: "
                    "stop that process, or choose a different name with --ipc-name",
                    name=self._name,
                )
            self._has_logged_error = True
            return
        if await in_thread(installation_id, abandon_on_cancel=True) != self._installation:
            self.trouble = "pmxcfs was upgraded, but the old version is still running"
            if not self._has_logged_error:
                log.error(
                    "cannot start the IPC proxy, because an upgrade replaced this daemon's program "
                    f"files, and the daemon has not been restarted: see {Recipe.UPGRADE}"
                )
            self._has_logged_error = True
            return
        self._has_logged_error = False
        reason = signal.Signals(-status).name if status and status < 0 else os.strerror(status or 0)
        log.warning(
            "the IPC proxy process has exited: restarting it", pid=process.pid, reason=reason
        )


async def _log_stderr(process: _Process) -> None:
    """Log what the proxy writes to standard error, which it only does in case of problems."""
    assert process.stderr is not None, "the proxy's standard error must be a pipe"

    def log_output() -> bool:
        text = os.read(descriptor, PIPE_BUF)
        if text:
            log.error("the IPC proxy reports a problem", text=text.decode(errors="replace"))
        return bool(text)

    with process.stderr:
        descriptor = process.stderr.fileno()
        await serve_readable(descriptor, log_output)


async def _wait_for_exit(process: _Process) -> None:
    """Wait briefly for a process to exit.

    This polls, because trio's own wait may need a new thread, which the system can refuse.
    """
    with trio.move_on_after(END_WAIT_S_MAX):
        while process.poll() is None:  # noqa: ASYNC110 - waits for another process
            await trio.sleep(END_POLL_S)


def _remove_shared_memory(pid: int) -> None:
    """Remove the libqb shared memory files that an exited proxy process has left behind.

    Files remain if the proxy was killed, or if a connection did not end cleanly.
    """
    for directory in SHARED_MEMORY.glob(f"qb-{pid}-*"):
        shutil.rmtree(directory, ignore_errors=True)
