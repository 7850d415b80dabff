"""A login session on a node of a lab, for tests of who changed what."""

import re
import shlex
import subprocess
import sys

ACCOUNTS = {"daemon": 1, "bin": 2}
"""Two accounts that every Debian has."""

CTL = f"{shlex.quote(sys.executable)} -m pmxcfs.tools.ctl"


class Shell:
    """The login session of an account on a node."""

    def __init__(self, lab, node, account, path="/usr/bin"):
        self._process = subprocess.Popen(
            lab.attach_argv(node, ["setsid", "--wait", "bash"]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        self._process.stdin.write(
            f"echo {ACCOUNTS[account]} >/proc/self/loginuid; PATH={path}:$PATH\n"
        )

    def run(self, command):
        """Return the exit status and the output of a command in /etc/pve."""
        self._process.stdin.write(f'(cd /etc/pve; {command}) </dev/null; echo "@@ $?"\n')
        self._process.stdin.flush()
        output = ""
        for line in self._process.stdout:
            if end := re.search(r"@@ (\d+)$", line):
                return int(end[1]), output + line[: end.start()]
            output += line
        raise EOFError(output)

    def run_printed(self, command):
        """Run a command that an undo has printed."""
        return self.run(command.replace("pmxcfs-ctl", CTL, 1))

    def close(self):
        self._process.communicate()
