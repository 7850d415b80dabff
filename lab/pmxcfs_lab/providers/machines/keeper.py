"""A supervisor process that starts a namespace-based node again when the node reboots.

In a PID namespace, reboot(2) only kills process 1: with SIGHUP for a restart, or with SIGINT for a
power-off. This process waits for the node to exit, and boots it again after SIGHUP. It also
serves the node's /dev/watchdog, and resets the node when that expires.

The arguments are the lab's name, the node's name, the folder for this process's PID file, and the
command that boots the node.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from pmxcfs_lab.host import processes
from pmxcfs_lab.host.record import FENCES, Layout, claim
from pmxcfs_lab.host.root_disk import RootDisk
from pmxcfs_lab.node import watchdog

SUFFIX = ".keeper"


def pid_files(folder: Path, node: str) -> list[Path]:
    """Return the PID files of the supervisor processes that restart `node` when it reboots.

    Normally there is one. During a reboot, the old and the new supervisor each have one.
    """
    return list(folder.glob(f"{node}.*{SUFFIX}"))


def main() -> None:
    """Boot a node, wait until it shuts down, and boot it again if the shutdown was a reboot.

    The command line is `LAB NODE FOLDER COMMAND...`. COMMAND boots the node, and FOLDER receives
    this process's PID file.
    """
    lab, node, folder, *argv = sys.argv[1:]
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # `nohup` would hide how the machine ended
    pid_file_fd = processes.write_own_pid_file(Path(folder, f"{node}.{os.getpid()}{SUFFIX}"))
    timer = watchdog.Watchdog()
    with timer.offer() as offer:
        environment = os.environ | {watchdog.DESCRIPTOR: str(offer.fileno())}
        machine = subprocess.Popen(argv, close_fds=False, start_new_session=True, env=environment)
    # Close our copies of the machine's PID file (standard input) and its listening sockets.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.closerange(3, pid_file_fd)
    os.closerange(pid_file_fd + 1, timer.fd)
    os.closerange(timer.fd + 1, os.sysconf("SC_OPEN_MAX"))

    disk = RootDisk(Layout(lab), node)
    locks = []  # held until this process is replaced

    def reset() -> None:
        locks.append(claim(Path(folder, node)))  # `boot` must not take a dying machine for running
        with Path(folder, FENCES).open("a") as fences:
            fences.write(f"{node} {time.time()}\n")
        processes.kill_namespace(machine.pid)
        disk.release()
        when = time.strftime("%F %T")
        sys.stderr.write(f"{when} watchdog: not fed for {timer.timeout_s} s, {node} was reset\n")

    is_reset = timer.serve(machine.pid, reset)
    os.close(timer.fd)
    disk.release()
    if machine.wait() == -signal.SIGHUP or is_reset:  # replace this process with `pmxcfs-lab boot`
        os.set_inheritable(pid_file_fd, True)
        words = ["--lab", lab, "--provider", "namespaces", "boot", node]
        os.execv(sys.executable, [sys.executable, "-P", "-m", "pmxcfs_lab", *words])


if __name__ == "__main__":
    main()
