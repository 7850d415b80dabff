"""Saves diagnostics for a failed test: the nodes' status and logs, and what has happened.

Nothing here contains a secret of /etc/pve, unless the caller asks for the databases.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from pathlib import Path

from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.faults.applying import Active, describe
from pmxcfs_lab.host import private
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node.log_stamps import split_stamp
from pmxcfs_lab.provider import on_all
from pmxcfs_lab.runs.collecting import save_databases, save_logs
from pmxcfs_lab.runs.run_format import CHANGES_MAX, Change
from pmxcfs_lab.runs.story import FAULT, VIOLATION, Moment, tell

COMMANDS = {
    "members": ["cat", "/etc/pve/.members"],
    "vmlist": ["cat", "/etc/pve/.vmlist"],
    "listing": ["ls", "-lR", "--full-time", "/etc/pve"],
    "processes": ["ps", "axfc"],  # a program's arguments may contain a secret
    "quorum": ["corosync-quorumtool", "-s", "-i"],
    "corosync.conf": ["cat", "/etc/corosync/corosync.conf"],
}
COMMAND_WITHIN_S = 5.0 * PATIENCE
NAME_CHARACTERS_MAX = 100
EVENTS_MAX = 30


@dataclass(frozen=True, slots=True)
class Exported:
    """What `export` has saved."""

    folder: Path
    status: str
    changes: list[Change]
    events: list[Moment]

    def text(self, failure: str) -> str:
        """Return the status, and the last changes and events that concern a failure."""
        if not self.changes and len(self.events) == 1:
            return self.status
        story = tell(self.changes, self.events[-EVENTS_MAX:], failure)
        return "\n".join([self.status, "What happened:", *story.lines(_clock)])


def save_evidence(
    lab: Lab,
    parent: Path,
    test: str,
    earlier: Exported | None = None,
    *,
    failure: str = "",
    databases: bool = False,
) -> str:
    """Save diagnostics in a new folder named after the test, and return text for its report.

    `earlier` is used instead of the lab's present state. Of many changes, the text has those of
    the files that `failure` names.
    """
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", test).strip("-.")[:NAME_CHARACTERS_MAX]
    folders = (parent / (f"{name}-{number}" if number > 1 else name) for number in count(1))
    try:
        folder = next(folder for folder in folders if not folder.exists())
        if earlier:
            private.copy(earlier.folder, folder)
        exported = earlier or export(lab, folder, databases=databases)
    except (LabError, OSError) as error:
        return f"The logs could not be saved: {error}"
    return f"{exported.text(failure)}\nThe logs are in {folder}"


def export(lab: Lab, folder: Path, *, databases: bool = False) -> Exported:
    """Save a lab's status, its changes and events, and the logs of all nodes in a folder."""
    from pmxcfs_lab.runs.changes import read_changes

    now_s = time.time()
    exits = own_services.unexpected_exits(lab.provider)
    status = "\n".join([_status(lab), *map(str, exits)])
    events = [*_events(lab, exits), Moment(now_s, FAULT, "this state was recorded")]
    changes = read_changes(lab.provider, now_s)
    private.make_folder(folder)
    private.write(folder / "status", f"{status}\n".encode())
    for log in (*lab.folder.glob("*.log"), *lab.layout.run.glob("*.log")):
        private.copy(log, folder / log.name)
    lines = tell(changes, events, shown_max=CHANGES_MAX).lines(_clock)
    private.write(folder / "timeline", "".join(f"{line}\n" for line in lines).encode())
    on_all(lab.plan.hosts, lambda node: _save_node(lab, node, folder / node, databases))
    return Exported(folder, status, changes, events)


def _events(lab: Lab, exits: list[own_services.UnexpectedExit]) -> list[Moment]:
    events = [Moment(t, FAULT, what) for t, what in map(split_stamp, lab.events())]
    for one in exits:
        text = f"{one.name} on {one.node} exited with status {one.status}"
        events.append(Moment(one.unix_s, VIOLATION, text))
    return sorted(events, key=lambda each: each.t)


def _clock(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s).time().isoformat("milliseconds")


def _status(lab: Lab) -> str:
    """Return a status line for each node, then its programs, the partition and the faults."""
    quorum = {True: "quorate", False: "not quorate", None: "quorum unknown"}
    lines = [
        f"{row.name}: corosync {row.corosync}, pmxcfs {row.pmxcfs}, {quorum[row.quorate]}, "
        + (f"sync {row.sync}, " if row.sync else "")  # the C daemon reports none
        + f"members: {' '.join(row.members) or 'none'}"
        for row in lab.quick_statuses()
    ]
    lines += lab.daemons()
    for node in lab.plan.names:
        if states := own_services.states(lab.provider, node):
            lines.append(f"{node}: {', '.join(map(' '.join, states.items()))}")
    if len(groups := lab.groups()) > 1:
        lines.append(f"The network is partitioned: {' | '.join(map(', '.join, groups))}")
    lines += [f"active fault: {describe(fault)}" for fault in Active(lab).faults()]
    lines += [f"NO LONGER IN FORCE: {lapse}" for lapse in Active(lab).lapses()]
    return "\n".join(lines)


def _save_node(lab: Lab, node: str, folder: Path, databases: bool) -> None:
    with _recording_errors(folder / "files"):
        save_logs(lab, node, folder)
        if databases:
            save_databases(lab, node, folder)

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
