"""Builds the commands with which an operator resolves the conflicts of a merge."""

import json
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.core.pve.files import pair_of
from pmxcfs.core.terminal.output import shell_quote
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.guests import is_locked, is_one_guest
from pmxcfs.core.three_way.results import Conflict, Reason
from pmxcfs.tools.merge.records import SIDES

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


def instructions(
    conflicts: Sequence[Conflict], directory: Path, mountpoint: Path, vmids: Mapping[Versions, int]
) -> str:
    """Return the shell commands that resolve the conflicts of a merge, grouped under headings.

    Args:
        conflicts: the conflicts from merging one kept tree.
        directory: the directory in which the versions of the conflicting files were saved.
        mountpoint: where pmxcfs is mounted.
        vmids: new VMIDs for this node's guests whose VMID clashes with another guest's. Each key
            holds the versions of one guest's configuration file.
    """
    base, ours, theirs = (directory / side for side in SIDES)
    commands: defaultdict[str, list[str]] = defaultdict(list)
    commands["All file versions were saved. To see this node's changes, then the cluster's:"] = [
        f"pmxcfs-db diff --only-content {quote_path(base)} {quote_path(side)}"
        for side in (ours, theirs)
    ]
    handled = set()
    for versions, vmid in vmids.items():
        assert versions.kept is not None, "a guest that needs a new VMID must be in the kept tree"
        heading = f"To keep this node's guest {versions.kept.key!r} under the free VMID {vmid}:"
        for old, new in _renumbered(versions, vmid, ours):
            commands[heading].append(
                f"cp -i {quote_path(ours / old)} {quote_path(mountpoint / new)}"
            )
            handled.add(os.fsencode(old))
        handled.add(versions.path)
    for conflict in conflicts:
        if conflict.is_removal or conflict.versions.path in handled:
            continue
        handled.add(conflict.versions.path)
        if resolution := _resolution(conflict, ours, mountpoint):
            commands[resolution[0]].append(resolution[1])
    return "".join(
        f"\n{heading}\n" + "".join(f"    {line}\n" for line in lines)
        for heading, lines in commands.items()
    )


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


def _resolution(conflict: Conflict, saved: Path, mountpoint: Path) -> tuple[str, str] | None:
    """Tell the operator how to resolve a merge conflict in favour of this node.

    Return a caption such as "To remove a file ...:", and the shell command or path to print below
    it. Return None if there is nothing to suggest. ``saved`` is the directory that holds this
    node's versions of the conflicting files.
    """
    kept, current = conflict.versions.kept, conflict.versions.current
    place = mountpoint / os.fsdecode(conflict.versions.path)
    if conflict.versions.path == b"corosync.conf":
        return _COROSYNC, "pmxcfs-ctl cluster edit"
    if conflict.reason is Reason.UNSAFE_RESULT:
        return None  # copying or removing the file would do the harm that the merge has avoided
    if conflict.reason is Reason.IN_USE:
        guests = [file.guest for file in (current, kept) if file and file.guest]
        pattern = f"'[/]{guests[0].vmid}.pid|[l]xc-start .*-n {guests[0].vmid}$'"
        nodes = " ".join(sorted({_address_of(guest.node, mountpoint) for guest in guests}))
        return _IN_USE, f'for n in {nodes}; do echo "$n:"; ssh -- "$n" "pgrep -f {pattern}"; done'
    if kept is None:  # without a base, the file may simply be new in the cluster
        is_removed_here = conflict.reason is not Reason.UNKNOWN_BASE
        return (_REMOVE, f"rm -i {quote_path(place)}") if is_removed_here else None
    source, target = quote_path(saved / os.fsdecode(kept.path)), quote_path(place)
    if pair_of(kept.path) is not None and current is not None:
        return _KEYS, source
    copy = f"cp -iT {source} {target}"
    if current is None:
        copy = f"mkdir -p {quote_path(place.parent)} && {copy}"
    else:
        is_other_guest = current.guest is not None and not is_one_guest(kept, current)
        if conflict.label or is_other_guest or is_locked(current) or kept.path != current.path:
            return _EDIT, f"${{EDITOR:-editor}} {target} {source}"
    return _LOCKED if is_locked(kept) else _REPLACE, copy
