"""Takes flocks on other nodes, over the SSH connection that Proxmox VE itself uses.

The lock of a guest, and those of a node's own files, only exclude the tasks of that node.
"""

import json
import os
import select
import shlex
import subprocess
from contextlib import suppress
from functools import cache
from typing import Final

from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import notes, printable
from pmxcfs.tools.system import perl
from pmxcfs.tools.system.mount import Mount

ANSWER_S_MAX = 10.0
"""How long the login may take, and each request."""

_HOLDER: Final = r"""
$| = 1;
print "ready\n";
while (<STDIN>) {
    my ($verb, $path) = /^(\w+) (.*)$/ or exit;
    my $file;
    if ($verb eq 'release') { delete $held{$path}; print "done\n" }
    elsif (!open($file, '>>', $path)) { $!{ENOENT} ? print "done\n" : exit }
    elsif (flock($file, 2 | 4)) { $held{$path} = $file; print "done\n" }
    else { print "busy\n" }
    alarm(%held ? 60 : 0);
}
"""
"""Runs on the other node. Its locks end with its input, or after a minute without a request."""


class NodeLocks:
    """One login to a node, which holds locks there. After any failure it stays unreachable."""

    def __init__(self, node: str) -> None:
        self._child: subprocess.Popen[bytes] | None = None
        ssh = perl.ask("ssh", {"node": node}, ANSWER_S_MAX)
        if isinstance(ssh, list):
            command = [*ssh, "--", shlex.join(["perl", "-e", _HOLDER])]
            pipe = subprocess.PIPE
            with suppress(OSError):
                self._child = subprocess.Popen(
                    command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL
                )
            self._request("")

    @property
    def is_reachable(self) -> bool:
        """Whether the locks that were taken are still held, and more can be taken."""
        return self._child is not None and self._child.poll() is None

    def is_busy(self, path: str) -> bool:
        """Try to take a lock, and return whether another program holds it."""
        return self._request(f"take {path}\n") == b"busy\n"

    def release(self, path: str) -> None:
        """Release a lock."""
        self._request(f"release {path}\n")

    def close(self) -> None:
        """Log out, which releases all locks."""
        child, self._child = self._child, None
        if child:
            with child:
                child.kill()

    def _request(self, line: str) -> bytes:
        if self._child and self._child.stdin and (output := self._child.stdout):
            with suppress(OSError):
                self._child.stdin.write(os.fsencode(line))
                # A login script may print lines of its own.
                while select.select([output], [], [], ANSWER_S_MAX)[0]:
                    if (answer := output.readline()) in (b"ready\n", b"done\n", b"busy\n"):
                        return answer
                    if not answer:
                        break
        self.close()
        return b""


class OtherNodes:
    """The other nodes whose tasks can change /etc/pve. An offline node has no quorum for that."""

    def __init__(self, mount: Mount) -> None:
        self._mount = mount
        self._locks: dict[str, NodeLocks | None] = {}

    def locks_on(self, node: str) -> NodeLocks | None:
        """Log in to a node; None for this node, an offline one, or without Proxmox VE."""
        if node not in self._locks:
            is_needed = node != host_name() and self._is_online(node)
            self._locks[node] = _login(node) if is_needed else None
        return self._locks[node]

    def is_out_of_reach(self, node: str) -> bool:
        """Whether a node's tasks may hold locks that this host cannot take."""
        locks = self.locks_on(node)
        return locks is not None and not locks.is_reachable

    def _is_online(self, node: str) -> bool:
        members = json.loads(self._mount.text(b".members") or "{}")
        is_other = node != members.get("nodename")
        return is_other and bool(members.get("nodelist", {}).get(node, {}).get("online"))


@cache  # the plan and its execution share a login, which ends with this process
def _login(node: str) -> NodeLocks | None:
    if not perl.has_proxmox_modules():
        return None
    notes.print(f"logging in to {printable(os.fsencode(node))} for its locks ...")
    return NodeLocks(node)
