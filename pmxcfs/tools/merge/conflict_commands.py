"""Builds the commands with which an operator resolves the conflicts of a merge."""

import json
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from pmxcfs.core.pve.files import pair_of
from pmxcfs.core.terminal.output import plural, printable, shell_quote
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.guests import is_locked, is_one_guest
from pmxcfs.core.three_way.results import Conflict, ConflictReason
from pmxcfs.tools.merge.planning import Objection
from pmxcfs.tools.merge.records import SIDES
from pmxcfs.tools.merge.suggestions import renumbered_paths
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import FileChange
from pmxcfs.tools.wording.text import ITEMS_MAX, lines_of

_REPLACE: Final = "To take this node's version of a file, and discard the cluster's changes to it:"
_RENUMBER: Final = "To keep this node's guests under free VMIDs:"
_LOCKED: Final = (
    "This node's version of a guest's configuration is locked by a task. To use it, wait for the "
    "task to finish, run the command below, and then run 'qm unlock' or 'pct unlock' on the "
    "guest:"
)
_EDIT: Final = (
    "To copy individual lines from this node's version of a file into the cluster's version:"
)
_REMOVE: Final = "To remove a file even though the cluster has changed it or refers to it:"
_IN_USE: Final = (
    "A guest that is in use may still run on both sides. Look for its process on each node, and "
    "stop any instance on a node that does not have the guest's configuration. Then migrate or "
    "destroy the guest with Proxmox VE, if you still want to:"
)
_COROSYNC: Final = "To reapply this node's changes to corosync.conf by hand:"
_KEYS: Final = (
    "A key only works with its own certificate, so keep the cluster's pair or issue a new one. "
    "This node's versions are saved as:"
)
_NO_PLACE: Final = "The cluster has something else at these paths. This node's files are saved as:"
_UNSAFE: Final = (
    "Do not copy or remove these files, because that has not passed the result check. Repeat the "
    "changes with Proxmox VE instead:"
)

Check = Callable[[Mapping[bytes, Sequence[FileChange]]], Mapping[bytes, Sequence[Decision]]]
"""Takes the changes that are suggested for each path, and returns the objections to them."""

Instructions = Mapping[str, Sequence[str]]
"""The lines to print under each heading."""


class _Suggestion(NamedTuple):
    """Lines to print under a heading, and the changes that they would make in /etc/pve."""

    heading: str
    lines: Sequence[str]
    changes: Sequence[FileChange] = ()


def instructions(
    conflicts: Sequence[Conflict],
    directory: Path,
    mountpoint: Path,
    vmids: Mapping[Versions, int],
    check: Check,
    objection: Objection,
) -> Instructions:
    """Return the shell commands that resolve the conflicts of a merge, grouped under headings.

    Args:
        conflicts: the conflicts from merging one kept tree.
        directory: the directory in which the versions of the conflicting files were saved.
        mountpoint: where pmxcfs is mounted.
        vmids: new VMIDs for this node's guests whose VMID clashes with another guest's. Each key
            holds the versions of one guest's configuration file.
        check: decides which commands are not suggested.
        objection: tells the guests that are in use.
    """
    base, ours, theirs = (directory / side for side in SIDES)
    commands: defaultdict[str, list[str]] = defaultdict(list)
    commands["All file versions were saved. To see this node's changes, then the cluster's:"] = [
        f"pmxcfs-db diff --only-content {quote_path(base)} {quote_path(side)}"
        for side in (ours, theirs)
    ]
    suggestions = dict(_suggestions(conflicts, ours, mountpoint, vmids, objection))
    objections = check({path: x.changes for path, x in suggestions.items() if x.changes})
    for path, (heading, lines, _) in suggestions.items():
        if harm := objections.get(path):
            commands[_UNSAFE] += (f"# {printable(path)}: {line}" for _, line in lines_of(harm))
        else:
            commands[heading] += lines
    return commands


def text_of(commands: Instructions) -> str:
    """Return all instructions as a text."""
    return "".join(
        f"\n{heading}\n" + "".join(f"    {line}\n" for line in lines)
        for heading, lines in commands.items()
    )


def abridged(commands: Instructions, summary: Path) -> Instructions:
    """Return as many instructions as fit a screen. The file ``summary`` has all of them."""
    shown = {}
    for heading, lines in commands.items():
        shown[heading] = [*lines[:ITEMS_MAX]]
        if rest := len(lines[ITEMS_MAX:]):
            shown[heading].append(f"# and {plural(rest, 'more line')} in {quote_path(summary)}")
    return shown


def _suggestions(
    conflicts: Sequence[Conflict],
    saved: Path,
    mountpoint: Path,
    vmids: Mapping[Versions, int],
    objection: Objection,
) -> Iterator[tuple[bytes, _Suggestion]]:
    """Yield one suggestion for each path that is in conflict."""
    handled: set[bytes] = set()
    for versions, vmid in vmids.items():
        assert versions.kept is not None, "a guest that needs a new VMID must be in the kept tree"
        heading = f"To keep this node's guest {versions.kept.key!r} under the free VMID {vmid}:"
        copies = [*_renumbered(versions, vmid, saved)]
        lines = [_copy("-i", saved / old, mountpoint / new) for old, new in copies]
        handled |= {versions.path, *(bytes(old) for old, _ in copies)}
        changes = [FileChange(bytes(new), None, (saved / old).read_bytes()) for old, new in copies]
        heading = heading if len(vmids) <= ITEMS_MAX else _RENUMBER
        yield versions.kept.path, _Suggestion(heading, lines, changes)
    for conflict in conflicts:
        if conflict.is_removal or conflict.versions.path in handled:
            continue
        handled.add(conflict.versions.path)
        if resolution := _resolution(conflict, saved, mountpoint, objection):
            yield conflict.versions.path, resolution


def quote_path(path: Path) -> str:
    """Quote a path for the shell."""
    return shell_quote(os.fsencode(path))


def _address_of(node: str, mountpoint: Path) -> str:
    """Return a node's address in ``.members`` for the shell, since its name may not resolve."""
    with suppress(OSError, ValueError, KeyError):
        node = json.loads((mountpoint / ".members").read_bytes())["nodelist"][node]["ip"]
    return shell_quote(node.encode())


def _renumbered(versions: Versions, vmid: int, saved: Path) -> Iterator[tuple[Path, Path]]:
    """Yield (old path, new path) for each file that is renamed when a guest gets the VMID ``vmid``.

    These are the guest's configuration, and its firewall rules if the directory ``saved`` has them.
    """
    assert versions.kept is not None
    for old, new in renumbered_paths(versions.kept.path, vmid).items():
        if (saved / os.fsdecode(old)).exists():
            yield Path(os.fsdecode(old)), Path(os.fsdecode(new))


def _copy(options: str, source: Path, target: Path) -> str:
    copy = f"cp {options} {quote_path(source)} {quote_path(target)}"
    return copy if target.parent.is_dir() else f"mkdir -p {quote_path(target.parent)} && {copy}"


def _resolution(
    conflict: Conflict, saved: Path, mountpoint: Path, objection: Objection
) -> _Suggestion | None:
    """Say how to resolve a conflict in favour of this node, whose versions are in ``saved``."""
    kept, current = conflict.versions.kept, conflict.versions.current
    place = mountpoint / os.fsdecode(conflict.versions.path)
    if conflict.versions.path == b"corosync.conf":
        return _Suggestion(_COROSYNC, ["pmxcfs-ctl cluster edit"])
    if conflict.reason is ConflictReason.UNSAFE_RESULT:
        return None  # copying or removing the file would do the harm that the merge has avoided
    is_removed_here = kept is None and conflict.reason is not ConflictReason.UNKNOWN_BASE
    is_removal_in_use = is_removed_here and objection(conflict.versions.path) is not None
    if conflict.reason is ConflictReason.IN_USE or is_removal_in_use:
        guests = [file.guest for file in (current, kept) if file and file.guest]
        pattern = f"'[/]{guests[0].vmid}.pid|[l]xc-start .*-n {guests[0].vmid}$'"
        nodes = " ".join(sorted({_address_of(guest.node, mountpoint) for guest in guests}))
        search = f'for n in {nodes}; do echo "$n:"; ssh -- "$n" "pgrep -f {pattern}"; done'
        return _Suggestion(_IN_USE, [search])
    if kept is None:  # without a base, the file may simply be new in the cluster
        removal = FileChange(conflict.versions.path, current.content if current else None, None)
        suggestion = _Suggestion(_REMOVE, [f"rm -i {quote_path(place)}"], [removal])
        return suggestion if is_removed_here else None
    source, target = quote_path(saved / os.fsdecode(kept.path)), quote_path(place)
    if pair_of(kept.path) is not None and current is not None:
        return _Suggestion(_KEYS, [source])
    if place.is_dir() or any(each.is_file() for each in place.parents):
        return _Suggestion(_NO_PLACE, [source])
    copy = _copy("-iT", saved / os.fsdecode(kept.path), place)
    if current is not None:
        is_other_guest = current.guest is not None and not is_one_guest(kept, current)
        if conflict.name or is_other_guest or is_locked(current) or kept.path != current.path:
            return _Suggestion(_EDIT, [f"${{EDITOR:-editor}} {target} {source}"])
    change = FileChange(conflict.versions.path, current.content if current else None, kept.content)
    return _Suggestion(_LOCKED if is_locked(kept) else _REPLACE, [copy], [change])
