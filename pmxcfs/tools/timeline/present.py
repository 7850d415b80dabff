"""Reads the files that some names select from the mount, in a child process, since it may hang."""

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.guests import KIND_OF_DIRECTORY, parse_guest_path
from pmxcfs.tools.system.mount import read_all
from pmxcfs.tools.system.worker import Worker
from pmxcfs.tools.timeline.names import Name

STALL_S: Final = 10.0

Files = Mapping[bytes, bytes | None]
"""The content of each path; None for a directory."""


def read_present(mountpoint: Path, names: Sequence[Name]) -> Files:
    """Return the selected files of the mount, or raise CommandError."""
    if mount_on(mountpoint) is None:
        raise CommandError(f"the present files are unknown: nothing is mounted on {mountpoint}")
    worker = Worker(mountpoint, STALL_S)
    try:
        return worker.call(_read_mount, mountpoint, names)
    except OSError as error:
        raise CommandError(f"the present files cannot be read: {reason_of(error)}") from error
    finally:
        worker.close()


def reason_of(error: OSError) -> str:
    """Word an error, with the name of its file."""
    return (
        f"{os.fsdecode(error.filename)}: {error.strerror}"
        if error.filename
        else error.strerror or ""
    )


def _read_mount(root: Path, names: Sequence[Name]) -> Files:
    """Read only the named guests and files if that is all, since the tree may be large."""
    paths = []
    for name in names:
        if name.vmid is not None:
            with suppress(FileNotFoundError):
                paths += _places_of(name.vmid, os.listdir(bytes(root / "nodes")))  # noqa: PTH208
        elif (root / os.fsdecode(name.scope)).is_file():
            paths.append(name.scope)
        else:
            tree = read_all(root)
            return selected(tree.files, tree.directories, names)
    files = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            files[path] = (root / os.fsdecode(path)).read_bytes()
    return files


def _places_of(vmid: int, nodes: Iterable[bytes]) -> list[bytes]:
    return [b"nodes/%b/%b/%d.conf" % (x, kind, vmid) for x in nodes for kind in KIND_OF_DIRECTORY]


def selected(files: Files, directories: Iterable[bytes], names: Sequence[Name]) -> Files:
    """Return what the names cover. One below ``nodes`` keeps all guests, since they can move."""
    has_guests = any(x.vmid is None and x.scope.startswith(b"nodes/") for x in names)
    everything = {**files, **dict.fromkeys(directories)}
    everything.pop(LOCK_DIRECTORY, None)  # it is not read from the mount
    return {
        path: content
        for path, content in everything.items()
        if (has_guests and parse_guest_path(path)) or any(name.covers(path) for name in names)
    }
