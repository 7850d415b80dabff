"""Resolves the symbolic links of a backup among its own members.

Some backup programs store equal files once, and replace the others by relative links. Such a link
is resolved by names alone. This host's file system is never asked, so a link cannot lead outside.
"""

from collections.abc import Iterator

from pmxcfs.tools.offline.archive_reader import Kind, Member

_HOPS_MAX = 8
_DEPTH_MAX = 32
"""These limit the work for one link, since a hostile archive can have many."""


class SymbolicLinks:
    """Collects the files and symbolic links of a backup."""

    def __init__(self) -> None:
        self._files: set[bytes] = set()
        self._targets: dict[bytes, bytes] = {}

    def add(self, member: Member) -> None:
        """Record a member. As in tar, it replaces an earlier one with the same path."""
        self._files.discard(member.path)
        self._targets.pop(member.path, None)
        if member.kind in (Kind.FILE, Kind.HARD_LINK):
            self._files.add(member.path)
        elif member.kind is Kind.SYMBOLIC_LINK:
            self._targets[member.path] = member.target

    def to_files(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the path of each link that leads to a file of the backup, and that file's path."""
        for path in self._targets:
            target = self._resolve(path)
            if target is not None and target in self._files:
                yield path, target

    def _resolve(self, path: bytes) -> bytes | None:
        """Return where a link leads; None if it is absolute, leaves the backup, or loops."""
        *resolved, name = path.split(b"/")
        waiting = [name]
        hops = 0
        while waiting:
            name = waiting.pop()
            if name in (b"", b"."):
                continue
            if name == b"..":
                if not resolved:
                    return None
                resolved.pop()
                continue
            target = self._targets.get(b"/".join([*resolved, name]))
            if target is None:
                resolved.append(name)
                continue
            hops += 1
            if hops > _HOPS_MAX or target.startswith(b"/") or target.count(b"/") > _DEPTH_MAX:
                return None
            waiting += reversed(target.split(b"/"))
        return b"/".join(resolved)
