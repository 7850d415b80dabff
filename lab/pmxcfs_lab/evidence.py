"""Saves diagnostics for a failed test: the nodes' logs, databases and status."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.faults.applying import Active, describe
from pmxcfs_lab.host import private
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node.log_stamps import now
from pmxcfs_lab.provider import on_all
from pmxcfs_lab.runs.collecting import save_files

COMMANDS = {
    "members": ["cat", "/etc/pve/.members"],
    "vmlist": ["cat", "/etc/pve/.vmlist"],
    "listing": ["ls", "-lR", "--full-time", "/etc/pve"],
    "processes": ["ps", "axf"],
    "quorum": ["corosync-quorumtool", "-s", "-i"],
    "corosync.conf": ["cat", "/etc/corosync/corosync.conf"],
}
COMMAND_WITHIN_S = 5.0 * PATIENCE
NAME_CHARACTERS_MAX = 100
EVENTS_MAX = 30


def save_evidence(lab: Lab, parent: Path, test: str, earlier: Path | None = None) -> str:
    """Save diagnostics in a new folder named after the test, and return text for its report.

    `earlier` is a folder from `export`, to be used instead of the lab's present state.
    """
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", test).strip("-.")[:NAME_CHARACTERS_MAX]
    folders = (parent / (f"{name}-{number}" if number > 1 else name) for number in count(1))
    try:
        folder = next(folder for folder in folders if not folder.exists())
        if earlier:
            private.copy(earlier, folder)
        else:
            export(lab, folder)
        return f"{(folder / 'status').read_text()}Logs and databases are in {folder}"
    except (LabError, OSError) as error:
        return f"Logs and databases could not be saved: {error}"


def export(lab: Lab, folder: Path) -> None:
    """Save a lab's status, its events, and the logs and databases of all nodes in a folder."""
    status = _status(lab)
    private.make_folder(folder)
    private.write(folder / "status", f"{status}\n".encode())
    for log in (*lab.folder.glob("*.log"), *lab.layout.run.glob("*.log")):
        private.copy(log, folder / log.name)
    on_all(lab.plan.hosts, lambda node: _save_node(lab, node, folder / node))


def _status(lab: Lab) -> str:
    """Return a status line for each node, then the partition, the faults and their times."""
    quorum = {True: "quorate", False: "not quorate", None: "quorum unknown"}
    lines = [
        f"{row.name}: corosync {row.corosync}, pmxcfs {row.pmxcfs}, {quorum[row.quorate]}, "
        + (f"sync {row.sync}, " if row.sync else "")  # the C daemon reports none
        + f"members: {' '.join(row.members) or 'none'}"
        for row in lab.quick_statuses()
    ]
    lines += lab.daemons()
    if len(groups := lab.groups()) > 1:
        lines.append(f"The network is partitioned: {' | '.join(map(', '.join, groups))}")
    lines += [f"active fault: {describe(fault)}" for fault in Active(lab).faults()]
    lines += [f"NO LONGER IN FORCE: {lapse}" for lapse in Active(lab).lapses()]
    if events := lab.events():
        omitted = ["(events.log has the earlier events)"] if len(events) > EVENTS_MAX else []
        lines += [*omitted, *events[-EVENTS_MAX:], f"{now()} this state was recorded"]
    return "\n".join(lines)


def _save_node(lab: Lab, node: str, folder: Path) -> None:
    with _recording_errors(folder / "files"):
        save_files(lab, node, folder)

    def save(name: str) -> None:
        with _recording_errors(folder / name):
            completed = lab.exec(node, *COMMANDS[name], timeout_s=COMMAND_WITHIN_S)
            private.write(folder / name, completed.stdout + completed.stderr)

    on_all(list(COMMANDS), save)  # in parallel, since each may hang on a dead mount


@contextmanager
def _recording_errors(path: Path) -> Iterator[None]:
    """Suppress a LabError in the `with` block, and write its message to the file `path`."""
    try:
        yield
    except LabError as error:
        private.write(path, f"The content of this file could not be collected: {error}\n".encode())
