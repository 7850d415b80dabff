"""The host's process for a nested kernel: boots it, and serves its clients and its forwarded ports.

    python -m pmxcfs_lab.nested_kernel.keeper FOLDER KERNEL LOG [OWNER]

This returns when the nested kernel is ready, and stays in the background. It then holds a lock on
FOLDER/pid. If either of the two dies, so does the other. Both end when FOLDER/socket is deleted,
or when the pipe with the descriptor OWNER is closed at its other end.
"""

import ctypes
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.host.ports import bound_socket
from pmxcfs_lab.host.processes import write_own_pid_file
from pmxcfs_lab.host.tether import PR_SET_CHILD_SUBREAPER
from pmxcfs_lab.nested_kernel.tunnel import Tunnel, in_thread
from pmxcfs_lab.node import control, forward

BOOT = Path(__file__).with_name("boot.sh")
INIT = BOOT.with_name("init.sh")
BOOTED_WITHIN_S = 90 * PATIENCE
EMULATED_WITHIN_S = 900 * PATIENCE
POLL_S = 0.1

PATIENCE_PER_BOOT_S = 3
PATIENCE_MIN = 5
PATIENCE_MAX = 30
TOOL_TIMEOUT_S_PER_PATIENCE = 2
TOKEN_MS_PER_PATIENCE = 600
"""So the least token is corosync's own default, which leaves room for load that comes later."""


def timeouts(boot_s: float) -> dict[str, str]:
    """Return the nested kernel's variables. Its boot time shows how slow it is here."""
    measured = min(max(round(PATIENCE_PER_BOOT_S * boot_s), PATIENCE_MIN), PATIENCE_MAX)
    print(f"The boot took {boot_s:.1f} s, so timeouts are {measured} times as long.", flush=True)
    if measured >= 2 * PATIENCE_MIN:
        print("note: the nested kernel is slow here, so nodes take minutes to start.", flush=True)
    return {
        "PMXCFS_LAB_PATIENCE": str(measured),
        "PMXCFS_LAB_TOKEN_MS": str(TOKEN_MS_PER_PATIENCE * measured),
        "PMXCFS_TOOL_TIMEOUT_S": str(TOOL_TIMEOUT_S_PER_PATIENCE * measured),
    }


class Keeper:
    """Answers the nested kernel's requests."""

    def __init__(self, channel: socket.socket) -> None:
        self.tunnel = Tunnel(channel.fileno(), self._serve, is_host=True)
        self.is_ready = threading.Event()
        self._began_s = time.monotonic()
        self._ports: dict[int, socket.socket] = {}

    def age_s(self) -> float:
        """Return the time since the start of the boot."""
        return time.monotonic() - self._began_s

    def _serve(self, connection: socket.socket) -> None:
        verbs: Mapping[str, Callable[..., object]] = {
            "timeouts": lambda: timeouts(self.age_s()),
            "ready": self.is_ready.set,
            "try_port": self._try_port,
            "publish": self._publish,
        }
        with connection:
            select.select([connection], [], [])  # however slow the nested kernel is
            verb, arguments = control.read(connection)
            control.reply(connection, lambda: verbs[verb](**arguments))

    def _try_port(self, port: int) -> dict[str, int | None]:
        if port in self._ports:
            return {"port": port}
        try:
            with bound_socket(port) as free:
                return {"port": free.getsockname()[1]}
        except OSError as error:
            return {"errno": error.errno}

    def _publish(self, ports: Sequence[tuple[int, bool]]) -> None:
        for port in self._ports.keys() - dict(ports).keys():
            with self._ports.pop(port) as listener:
                forward.set_listening(listener, False)
        for port, is_listening in ports:
            if port not in self._ports:
                self._ports[port] = bound_socket(port)
            listener = self._ports[port]
            was_listening = listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            forward.set_listening(listener, is_listening)
            if is_listening and not was_listening:
                in_thread(self.tunnel.forward, listener, port)


def keep(folder: Path, kernel: str, caller: socket.socket, owners: Sequence[int]) -> None:
    """Run a nested kernel to its end. The caller gets a byte when it is ready."""
    ours, theirs = socket.socketpair()
    keeper = Keeper(ours)
    with theirs:
        process = _boot(folder / "job", kernel, theirs)
    try:
        receiver = in_thread(keeper.tunnel.run)
        is_emulated = not kernel.startswith("uml") and "KERNEL_KVM" not in os.environ
        limit_s = EMULATED_WITHIN_S if is_emulated else BOOTED_WITHIN_S
        while not keeper.is_ready.wait(POLL_S):
            is_abandoned = select.select([caller], [], [], 0)[0]
            if is_abandoned or process.poll() is not None:
                return
            if keeper.age_s() > limit_s:
                print(f"It has not booted within {limit_s:g} s.")
                return
        in_thread(keeper.tunnel.forward, control.listen(folder / "socket"))
        write_own_pid_file(folder / "pid")
        caller.send(b"!")
        while process.poll() is None and receiver.is_alive() and (folder / "socket").exists():
            if select.select(owners, [], [], POLL_S)[0]:
                shutil.rmtree(folder, ignore_errors=True)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        shutil.rmtree(folder / "job", ignore_errors=True)


def _boot(job: Path, kernel: str, channel: socket.socket) -> subprocess.Popen[bytes]:
    shutil.rmtree(job, ignore_errors=True)
    job.mkdir()
    # User-mode Linux has a process for each nested one. A container's init may not reap them.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    return subprocess.Popen(
        ["setpriv", "--pdeathsig=KILL", "bash", BOOT, kernel, "sh", INIT, sys.executable],
        env=os.environ | {"KERNEL_CHANNEL": str(channel.fileno()), "KERNEL_JOB": str(job)},
        pass_fds=[channel.fileno()],
        start_new_session=True,
    )


def main() -> int:
    """Start the keeper in the background, and return 0 if its nested kernel has booted."""
    folder, kernel, log, *rest = sys.argv[1:]
    owners = [int(word) for word in rest]
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    to_child, to_parent = socket.socketpair()
    if os.fork():
        to_parent.close()
        return 0 if to_child.recv(1) else 1
    to_child.close()
    os.setsid()
    os.chdir("/")
    with Path(os.devnull).open("rb") as nothing, Path(log).open("wb") as output:
        for fd, file in enumerate((nothing, output, output)):
            os.dup2(file.fileno(), fd)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    keep(Path(folder), kernel, to_parent, owners)
    return 0


if __name__ == "__main__":
    sys.exit(main())
