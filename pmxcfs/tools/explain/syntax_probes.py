"""Finds the files of /etc/pve that Proxmox VE cannot parse, with the check that a restore uses."""

import os
from dataclasses import replace
from pathlib import Path

from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.explain.facts import Facts, InvalidLine
from pmxcfs.tools.system.c_daemon.probes import unless_stalled
from pmxcfs.tools.system.mount import read_all
from pmxcfs.tools.system.parsers import ask_parsers
from pmxcfs.tools.system.perl import has_proxmox_modules


def with_invalid_lines(facts: Facts) -> Facts:
    """Add what Proxmox's parsers reject. That needs root and the mount, but no quorum."""
    status = facts.status
    if not (status["mounted"] and os.geteuid() == 0 and has_proxmox_modules()):
        return facts
    snapshot = unless_stalled(read_all, Path(status["mountpoint"]))
    if snapshot is None:
        return replace(facts, invalid_lines=None)
    nodes = {status["node"], *(member["name"] for member in status["members"])}
    # Any Proxmox VE has a parser for this file, so an empty result means no answer.
    verdicts = ask_parsers({b"storage.cfg": b"", **snapshot.files}, nodes)
    if not verdicts:
        return replace(facts, invalid_lines=None)
    invalid = [
        InvalidLine(printable(path), complaint.line, complaint.reason)
        for path in sorted(verdicts)
        for complaint in verdicts[path]
        if complaint.is_error
    ]
    return replace(facts, invalid_lines=invalid)
