"""Resolves the paths and patterns that people type.

A *scope* is a path relative to the root of /etc/pve, whose names may be shell patterns.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable
from fnmatch import fnmatchcase
from itertools import takewhile
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, host_name
from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.guests import KIND_OF_DIRECTORY, parse_guest_path
from pmxcfs.core.tree.paths import is_temporary_file

VIRTUAL_FILES = frozenset(
    {b".clusterlog", b".debug", b".members", b".rrd", b".version", b".vmlist"}
)
"""The files that the mount generates. They are not in the database, and have no change events."""

LINKS_MAX: Final = 40

_WILDCARD: Final = re.compile(rb"[*?\[]")
_VMID: Final = re.compile(rb"(?:vm:|ct:)?([1-9][0-9]{0,9})(?:\.conf)?")


def find_named(name: bytes, paths: Collection[bytes], node: bytes) -> list[bytes]:
    """Return the paths of a tree that a name means; none if the tree lacks it. This is pure.

    A directory is returned without what is below it. A guest is found on whichever node it is.

    Args:
        name: a VMID, or a scope, which may lead through one of the mount's links, such as ``lxc``.
        paths: the files and directories of the tree.
        node: the node to which the links point, unless the tree has only one.
    """
    if not name or name in paths:
        return [name]
    nodes = {path.split(b"/")[1] for path in paths if path.startswith(b"nodes/")}
    if len(nodes) == 1:
        (node,) = nodes
    scope = through_own_links(name, node)
    if matches := [path for path in expand(scope, paths) if path in paths]:
        return matches
    if guest := parse_guest_path(scope):
        return _paths_of_guest(guest.vmid, paths)
    if vmid := vmid_named(name):
        return _paths_of_guest(vmid, paths)
    return []


def vmid_named(name: bytes) -> int | None:
    """Return the VMID in a name such as ``100``, ``vm:100`` or ``100.conf``."""
    found = _VMID.fullmatch(name)
    return int(found[1]) if found else None


def entries_named(path: bytes, contents: Iterable[bytes], word: bytes) -> list[bytes]:
    """Return the entries that ``FILE:WORD`` means in any of these versions of a file.

    ``group:G`` includes its members, ``pool:P`` its guests, and ``acl:/vms/100`` all roles.
    """
    syntax = kind_of(path).syntax
    found: list[bytes] = []
    for content in contents:
        entries = entries_of(path, content)
        name = word
        if syntax is Syntax.SECTIONS and word not in entries:
            name = word.partition(b":")[2].strip() or word  # with its type, as in vm:100
        found += (each for each in entries if each == name or each.startswith(name + b":"))
        if syntax is Syntax.USERS and name.startswith(b"pool:"):
            pools = users.pools_in(content).items()
            found += (b"pool-of:%d" % vmid for vmid, pool in pools if b"pool:" + pool == name)
    return [*dict.fromkeys(found)]


def find_typed(typed: str, paths: Collection[bytes], mountpoint: Path = MOUNTPOINT) -> list[bytes]:
    """Like ``find_named``, for an argument on this host, with its working directory and links.

    A path starts at the working directory if the tree has it there, and otherwise at /etc/pve.
    An empty argument, as from an unset variable, means nothing.
    """
    if not typed:
        return []
    node = os.fsencode(host_name())
    place = _follow_links(Path(os.path.normpath(_working_directory() / typed)), mountpoint)
    if place.is_relative_to(mountpoint):
        name = os.fsencode("/".join(place.relative_to(mountpoint).parts))
        if found := find_named(name, paths, node):
            return found
    return find_named(os.fsencode(os.path.normpath(typed)).strip(b"/"), paths, node)


def _paths_of_guest(vmid: int, paths: Iterable[bytes]) -> list[bytes]:
    name = b"/%d.conf" % vmid
    return sorted(path for path in paths if path.endswith(name) and parse_guest_path(path))


def tree_path(
    path: str, mountpoint: Path, is_known: Callable[[bytes], bool] = lambda scope: False
) -> bytes:
    """Convert a path from the command line into a scope.

    A path starts at the working directory if it then leads into the mount, and otherwise at
    /etc/pve. Symbolic links are resolved without accessing the mount, which may be absent or hang.
    ``is_known`` says whether the history has a scope, which decides between these two meanings.

    Raises:
        CommandError: the path lies outside the mount, or is a list with commas.
    """
    here = _working_directory()
    given, top = (Path(os.path.normpath(here / each)) for each in (path, mountpoint))
    if f",{top}/" in path:
        raise CommandError(
            f"{printable(os.fsencode(path))}: separate paths with spaces, not commas"
        )
    place = _follow_links(given, top)
    from_root = _resolve_own_links(Path(os.path.normpath(f"/{path.lstrip('/')}")).parts[1:])
    if path and place.is_relative_to(top):
        inner = _resolve_own_links(place.relative_to(top).parts)
        if path[0] in "./" or is_known(inner):
            return inner
        # For example, "storage.cfg" typed in /etc/pve/nodes means /etc/pve/storage.cfg.
        return from_root if is_known(from_root) and not os.path.lexists(place) else inner
    # "/storage.cfg" is in the tree, but "/etc/hosts" is not.
    is_of_host = path.startswith("/") and Path(*given.parts[:2]).exists()
    is_outside = (
        not from_root or ".." in Path(path).parts or (is_of_host and not is_known(from_root))
    )
    if path.strip("/") and is_outside:
        raise CommandError(f"{printable(os.fsencode(given))} is not in {mountpoint}")
    return from_root


def fixed_part(scope: bytes) -> bytes:
    """Return the names of a scope that come before its first pattern."""
    return b"/".join(takewhile(lambda name: not _WILDCARD.search(name), scope.split(b"/")))


def is_in_scope(path: bytes, scope: bytes) -> bool:
    """Whether a scope matches a path, or a directory above it."""
    names = path.split(b"/")
    patterns = scope.split(b"/") if scope else []
    return len(names) >= len(patterns) and all(
        name == pattern
        or (fnmatchcase(name, pattern) and name.startswith(b".") == pattern.startswith(b"."))
        for name, pattern in zip(names, patterns, strict=False)
    )


def is_named(path: bytes, scope: bytes) -> bool:
    """Whether a scope matches this very path. A pattern does not match temporary files."""
    is_level = bool(scope) and path.count(b"/") == scope.count(b"/")
    return path == scope or (is_level and is_in_scope(path, scope) and not is_temporary_file(path))


def expand(scope: bytes, paths: Iterable[bytes]) -> list[bytes]:
    """Return what a scope names among these paths and their directories, or else the scope itself.

    After ``rm *.conf`` the shell finds no match, so the pattern arrives unexpanded.
    """
    if fixed_part(scope) == scope:
        return [scope]
    level = {b"/".join(path.split(b"/")[: scope.count(b"/") + 1]) for path in paths if path}
    matches = sorted(path for path in level if is_named(path, scope))
    return [scope] if scope in matches or not matches else matches


def _working_directory() -> Path:
    try:
        return Path.cwd()
    except OSError:  # it was removed
        return Path(os.environ.get("PWD", "/"))


def _follow_links(place: Path, top: Path) -> Path:
    """Follow the host's symbolic links, such as /etc/ceph/ceph.conf, until the mount is reached."""
    for _ in range(LINKS_MAX):
        steps = () if place.is_relative_to(top) else (*reversed(place.parents), place)
        link = next(filter(os.path.islink, steps), None)
        if link is None:
            break
        place = Path(os.path.normpath(link.parent / link.readlink() / place.relative_to(link)))
    return place


def _resolve_own_links(names: tuple[str, ...]) -> bytes:
    """Join path components, and resolve the mount's symbolic links such as ``local``."""
    return through_own_links(os.fsencode("/".join(names)), os.fsencode(host_name()))


def through_own_links(path: bytes, node: bytes) -> bytes:
    """Return where a path leads on a node, if it begins with one of the mount's links."""
    first, slash, rest = path.partition(b"/")
    if first == b"local":
        return b"nodes/" + node + slash + rest
    if first in KIND_OF_DIRECTORY:
        return b"nodes/" + node + b"/" + path
    return path
