"""Runs the recipes of the documentation in a lab, exactly as they are written.

``scp`` and ``ssh ADDRESS COMMAND | COMMAND`` are emulated with the lab's own means. ``/root`` and
``/mnt``, which lab nodes share with the host, are replaced by other paths.
"""

import base64
import re
import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path

from pmxcfs_lab.cluster.daemons import start_quorum_device
from pmxcfs_lab.eventually import eventually

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.support.recipes import is_printed

HOME = "/run/root"
OTHER_DISK = "/run/mnt"
PROGRAMS = "/run/bin"
START_QDEVICE = "systemctl enable --now corosync-qdevice"
STOP_QDEVICE = "systemctl disable --now corosync-qdevice"
SETTLED_WITHIN_S = 40.0
COMMAND_WITHIN_S = 40.0

_MAY_LEAVE = ("pmxcfs-ctl merge",)
"""Commands that exit with an error if they leave conflicts for the operator."""


class Cook:
    """Runs recipes in a lab.

    Args:
        lab: with the nodes that the recipes name.
        after_change: called with the lab after each step that changes something.
    """

    def __init__(self, lab, after_change=None):
        self._lab = lab
        self._after_change = after_change

    def carry_out(self, recipe):
        """Run every step, and compare its output with the document."""
        for step in recipe.steps:
            self._do(step)
            if self._after_change is not None and not step.only_looks:
                self._after_change(self._lab)

    def _do(self, step):
        remote, _, local = step.command.partition(" | ")
        if remote.startswith("ssh "):
            _, host, command = remote.split(" ", 2)
            self._run(replace(step, command=local), stdin=self.run(f"node{host[-1]}", command))
            return
        if step.command == START_QDEVICE:  # the lab's systemctl only knows its own services
            start_quorum_device(self._lab.provider, step.node)
            return
        if step.command == STOP_QDEVICE:
            pid = "/run/corosync-qdevice/corosync-qdevice.pid"
            self.shell(step.node, f"kill $(cat {pid})")  # it may have exited with corosync
            return
        if step.command.startswith("scp "):
            self._scp(step.node, shlex.split(step.command)[1:])
        elif step.only_looks:
            eventually(partial(self._run, step), within_s=SETTLED_WITHIN_S, every_s=0.3)
        else:
            self._run(step)

    def _run(self, step, stdin=b""):
        ended = self.shell(step.node, step.command, stdin)
        printed = ended.stdout.decode(errors="replace")
        wanted = _at_home("\n".join(step.expected))
        assert is_printed(printed, wanted), (
            f"{step.node}# {step.command}\n{printed}\nwanted:\n{wanted}"
        )
        is_expected_to_fail = bool(step.expected) and step.expected[-1].startswith("[exit ")
        may_fail = is_expected_to_fail or step.only_looks or step.command.startswith(_MAY_LEAVE)
        assert ended.exit_status == 0 or may_fail, printed

    def shell(self, node, command, stdin=b""):
        """Run a shell command on a node, with our programs in PATH and stderr sent to stdout."""
        path = f"{PROGRAMS}:{Path(PYTHON).parent}:$PATH"
        begin = f"exec 2>&1; PATH={path}; mkdir -p {HOME} && cd {HOME} && "
        line = begin + _at_home(command)
        return self._lab.exec(node, "sh", "-c", line, stdin=stdin, timeout_s=COMMAND_WITHIN_S)

    def run(self, node, command):
        """Run a command on a node that must succeed; return what it prints."""
        ended = self.shell(node, command)
        assert ended.exit_status == 0, ended.stdout
        return ended.stdout

    def until(self, node, command, *, within_s=SETTLED_WITHIN_S, every_s=0.1):
        """Repeat a command on a node until it succeeds."""

        def succeeds():
            self.run(node, command)

        eventually(succeeds, within_s=within_s, every_s=every_s)

    def connect(self, *nodes):
        """Let programs on these nodes reach the other nodes with ssh and scp."""
        shell = f"{PYTHON} {REPOSITORY}/tests/e2e/remote_shell.py"
        for node in nodes:
            self.run(node, f"mkdir -p {PROGRAMS}")
            for word in ("ssh", "scp"):
                script = f'#!/bin/sh\nexec {shell} {word} "$@"\n'
                program = f"{PROGRAMS}/{word}"
                self.run(node, f"printf %s {shlex.quote(script)} >{program}; chmod +x {program}")
            self.run(node, f"setsid {shell} serve </dev/null >/dev/null 2>&1 &")

    def _scp(self, node, arguments):
        paths = (word for word in arguments if not word.startswith("-"))
        *sources, target = (re.sub(r"^\[10\.97\.0\.(\d)]", r"node\1", path) for path in paths)
        to, _, directory = target.rpartition(":")
        for source in sources:
            host, _, path = source.rpartition(":")
            content = self.shell(host or node, f"base64 {shlex.quote(path)}")
            assert content.exit_status == 0, content.stdout
            place = directory + Path(path).name if directory.endswith("/") else directory
            write = ["sh", "-c", 'umask 077; mkdir -p "$(dirname "$1")"; cat >"$1"', "sh", place]
            stdin = base64.b64decode(content.stdout)
            assert self._lab.exec(to or node, *write, stdin=stdin).exit_status == 0


def _at_home(text):
    return text.replace("/root/", f"{HOME}/").replace("/mnt/", f"{OTHER_DISK}/")
