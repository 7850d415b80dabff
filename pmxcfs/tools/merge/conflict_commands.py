"""Builds the commands with which an operator resolves the conflicts of a merge."""

import json
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from pmxcfs.core.pve.files import pair_of
from pmxcfs.core.terminal.output import printable, shell_quote
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.guests import is_locked, is_one_guest
from pmxcfs.core.three_way.results import Conflict, ConflictReason
from pmxcfs.tools.merge.records import SIDES
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import FileChange
from pmxcfs.tools.wording.text import lines_of

_REPLACE: Final = "To take this node's version of a file, and discard the cluster's changes to it:"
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
_UNSAFE: Final = (
    "Do not copy or remove these files, because the result check objects. Repeat the changes with "
    "Proxmox VE instead:"
)

Check = Callable[[Sequence[FileChange]], Mapping[bytes, Sequence[Decision]]]
"""Returns the result check's objections to each path that some changes concern."""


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
) -> str:
    """Return the shell commands that resolve the conflicts of a merge, grouped under headings.

    Args:
        conflicts: the conflicts from merging one kept tree.
        directory: the directory in which the versions of the conflicting files were saved.
        mountpoint: where pmxcfs is mounted.
        vmids: new VMIDs for this node's guests whose VMID clashes with another guest's. Each key
            holds the versions of one guest's configuration file.
        check: decides which commands are not suggested.
    """
    base, ours, theirs = (directory / side for side in SIDES)
    commands: defaultdict[str, list[str]] = defaultdict(list)
    commands["All file versions were saved. To see this node's changes, then the cluster's:"] = [
        f"pmxcfs-db diff --only-content {quote_path(base)} {quote_path(side)}"
        for side in (ours, theirs)
    ]
    suggestions = dict(_suggestions(conflicts, ours, mountpoint, vmids))
    objections = check([change for each in suggestions.values() for change in each.changes])
    for path, (heading, lines, changes) in suggestions.items():
        if harm := [each for change in changes for each in objections.get(change.path, ())]:
            commands[_UNSAFE] += (f"# {printable(path)}: {line}" for _, line in lines_of(harm))
        else:
            commands[heading] += lines
    return "".join(
        f"\n{heading}\n" + "".join(f"    {line}\n" for line in lines)
        for heading, lines in commands.items()
    )


def _suggestions(
    conflicts: Sequence[Conflict], saved: Path, mountpoint: Path, vmids: Mapping[Versions, int]
) -> Iterator[tuple[bytes, _Suggestion]]:
    """Yield one suggestion for each path that is in conflict."""
    handled: set[bytes] = set()
    for versions, vmid in vmids.items():
        assert versions.kept is not None, "a guest that needs a new VMID must be in the kept tree"
        heading = f"To keep this node's guest {versions.kept.key!r} under the free VMID {vmid}:"
        copies = [*_renumbered(versions, vmid, saved)]
        lines = [f"cp -i {quote_path(saved / x)} {quote_path(mountpoint / y)}" for x, y in copies]
        handled |= {versions.path, *(bytes(old) for old, _ in copies)}
        change = FileChange(bytes(copies[0][1]), None, versions.kept.content)
        yield versions.kept.path, _Suggestion(heading, lines, [change])
    for conflict in conflicts:
        if conflict.is_removal or conflict.versions.path in handled:
            continue
        handled.add(conflict.versions.path)
        if resolution := _resolution(conflict, saved, mountpoint):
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
    configuration = Path(os.fsdecode(versions.kept.path))
    yield configuration, configuration.with_stem(str(vmid))
    rules = Path("firewall", f"{configuration.stem}.fw")
    if (saved / rules).exists():
        yield rules, rules.with_stem(str(vmid))


def _resolution(conflict: Conflict, saved: Path, mountpoint: Path) -> _Suggestion | None:
    """Say how to resolve a conflict in favour of this node, whose versions are in ``saved``."""
    kept, current = conflict.versions.kept, conflict.versions.current
    place = mountpoint / os.fsdecode(conflict.versions.path)
    if conflict.versions.path == b"corosync.conf":
        return _Suggestion(_COROSYNC, ["pmxcfs-ctl cluster edit"])
    if conflict.reason is ConflictReason.UNSAFE_RESULT:
        return None  # copying or removing the file would do the harm that the merge has avoided
    if conflict.reason is ConflictReason.IN_USE:
        guests = [file.guest for file in (current, kept) if file and file.guest]
        pattern = f"'[/]{guests[0].vmid}.pid|[l]xc-start .*-n {guests[0].vmid}$'"
        nodes = " ".join(sorted({_address_of(guest.node, mountpoint) for guest in guests}))
        search = f'for n in {nodes}; do echo "$n:"; ssh -- "$n" "pgrep -f {pattern}"; done'
        return _Suggestion(_IN_USE, [search])
    if kept is None:  # without a base, the file may simply be new in the cluster
        is_removed_here = conflict.reason is not ConflictReason.UNKNOWN_BASE
        removal = FileChange(conflict.versions.path, current.content if current else None, None)
        suggestion = _Suggestion(_REMOVE, [f"rm -i {quote_path(place)}"], [removal])
        return suggestion if is_removed_here else None
    source, target = quote_path(saved / os.fsdecode(kept.path)), quote_path(place)
    if pair_of(kept.path) is not None and current is not None:
        return _Suggestion(_KEYS, [source])
    copy = f"cp -iT {source} {target}"
    if current is None:
        copy = f"mkdir -p {quote_path(place.parent)} && {copy}"
    else:
        is_other_guest = current.guest is not None and not is_one_guest(kept, current)
        if conflict.name or is_other_guest or is_locked(current) or kept.path != current.path:
            return _Suggestion(_EDIT, [f"${{EDITOR:-editor}} {target} {source}"])
    change = FileChange(conflict.versions.path, current.content if current else None, kept.content)
    return _Suggestion(_LOCKED if is_locked(kept) else _REPLACE, [copy], [change])
