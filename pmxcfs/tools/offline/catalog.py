"""Finds the archives that ``pmxcfs-ctl backup`` has made, in the order in which it made them.

Each archive has a serial number in its manifest, so a wrong clock does not decide which is newer.

Source: docs/formats.md, "The order of archives".
"""

import json
import os
import re
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import DATABASE_NAME, STATE_DIR, host_name
from pmxcfs.tools.offline.archive_reader import MIB, Member, Walk
from pmxcfs.tools.offline.contents import Contents, read_contents
from pmxcfs.tools.system.last_backup import LastBackup

MANIFEST: Final = "pmxcfs-backup.json"
DATABASE: Final = str(STATE_DIR.relative_to("/") / DATABASE_NAME)
VOLUMES: Final = "pmxcfs-volumes.json"
NESTED: Final = "var/cache/pmxcfs-backup/more-host-files.tar.gz"
"""An inner archive for the host files that a restore could take for a second backup or key.

No release unpacks archives below var/cache while it searches for a database.
"""

MANIFEST_BYTES_MAX: Final = MIB
VOLUMES_BYTES_MAX: Final = 16 * MIB

UNREADABLE: Final = (
    *(OSError, StorageError, MemoryError),
    # JSON that is malformed, or has another structure than ours, raises these.
    *(ValueError, TypeError, LookupError, OverflowError, RecursionError),
)

_NUMBER_MAX: Final = 2**53
_NAME: Final = re.compile(r"pmxcfs-(?P<node>.+)-(?P<time>\d{8}T\d{6}Z)\.tar\.gz")
_AHEAD_S_MAX: Final = 60
"""How far a name's time may be ahead with a right clock: a name in use takes the next second."""


@dataclass(frozen=True, slots=True)
class Archive:
    """An archive, as its manifest describes it. If that is unreadable, only its name does.

    Attributes:
        name: the name under which it was made.
        time_s: when it was made, by its host's clock.
        is_own: whether this installation has made it, under the host's present name.
        is_of_this_machine: the same under any name. A clone of the machine has its id too.
        number: counts its host's backups; 0 in the archives of earlier releases.
        guests: how many guests it has.
        lost: the guests that it lacks by accident, by the name of the last archive that has them.
        skipped: the host's paths that it has failed to save. "" stands for unrecorded ones.
    """

    path: Path
    name: str
    node: str
    time_s: int
    is_own: bool = False
    number: int = 0
    guests: int = 0
    lost: Mapping[str, list[int]] = field(default_factory=dict)
    skipped: tuple[str, ...] = ()
    is_of_this_machine: bool = False
    has_manifest: bool = True

    @property
    def is_managed(self) -> bool:
        """Whether ``backup`` looks after it. Who renames an archive takes it over."""
        return self.is_own and self.path.name == self.name and not self.path.is_symlink()

    def read(self, visit: Callable[[Member], None] = lambda _member: None) -> Contents:
        """Return its /etc/pve, or raise StorageError. ``visit`` gets all other members."""
        try:
            with tempfile.TemporaryDirectory(prefix="pmxcfs-db-") as private:
                copy = Path(private, DATABASE_NAME)
                _unpack_database(self.path, copy, visit)
                return read_contents(copy)
        except UNREADABLE as error:
            raise StorageError(f"{self.path} cannot be read: {error}") from error


def archives_in(
    directories: Iterable[Path], installation: str, last: LastBackup | None
) -> list[Archive]:
    """Return the archives of all hosts in these directories; those of each host oldest first."""
    archives = [
        archive
        for directory in directories
        for path in directory.iterdir()
        if _may_be_archive(path) and (archive := describe(path, installation))
    ]
    future_s = time.time() + _AHEAD_S_MAX

    def order(archive: Archive) -> tuple[object, ...]:
        is_last = last is not None and archive.name == last.archive.name
        # Only archives without a number tie. Nothing says when one from the future was made.
        return (
            archive.node,
            archive.is_own,
            archive.number,
            is_last,
            archive.time_s <= future_s,
            archive.time_s,
            archive.is_managed,
            archive.path,
        )

    return sorted(archives, key=order)


def _may_be_archive(path: Path) -> bool:
    has_likely_name = path.name.startswith("pmxcfs-") or path.name.endswith((".gz", ".tgz"))
    return has_likely_name and os.path.isfile(path)  # noqa: PTH113  # also for a damaged inode


def describe(path: Path, installation: str) -> Archive | None:
    """Return what a file says about itself; None if it is no archive of ``backup``."""
    manifest: dict[str, Any] = {}
    with suppress(*UNREADABLE):
        manifest = manifest_of(path) or {}
    with suppress(*UNREADABLE):
        return _described(path, manifest, installation)
    with suppress(ValueError):  # its name has no valid time either
        return _described(path, {}, installation)
    return None


def _described(path: Path, manifest: Mapping[str, Any], installation: str) -> Archive | None:
    name = _NAME.fullmatch(manifest.get("name", path.name))
    if name is None:
        return None
    number = int(manifest.get("number", 0))
    if not 0 <= number < _NUMBER_MAX:
        raise ValueError(number)
    lost = dict(manifest.get("lost", {}))
    host_files = dict(manifest.get("host_files", {}))
    skipped = [str(each[0]) for each in host_files.get("skipped", ())]
    if host_files.get("unrecorded"):
        skipped.append("")
    return Archive(
        path,
        name=name[0],
        node=name["node"],
        time_s=int(datetime.fromisoformat(name["time"]).timestamp()),
        is_own=name["node"] == host_name() and manifest.get("installation") == installation,
        is_of_this_machine=manifest.get("installation") == installation,
        number=number,
        guests=int(manifest.get("guests", 0)),
        lost={holder: [*map(int, vmids)] for holder, vmids in lost.items()},
        skipped=tuple(skipped),
        has_manifest=bool(manifest),
    )


def members_of(archive: Path) -> Generator[Member, None, None]:
    """Yield the members of an archive of ``backup``, and those of its inner archive.

    Raises:
        StorageError: it exceeds a limit, or turns out to be damaged after its last member.
    """
    walk = Walk(unpacks=(b"", NESTED.encode()).__contains__)
    yield from walk.members(archive)
    if walk.damage:
        raise StorageError(next(iter(walk.damage.values())))


def manifest_of(archive: Path) -> dict[str, Any] | None:
    """Return an archive's manifest; None if it begins with none. Raise one of ``UNREADABLE``."""
    with closing(members_of(archive)) as members:
        first = next(members, None)
        if first is None or first.content is None or first.path != MANIFEST.encode():
            return None
        return dict(json.loads(first.content.read(MANIFEST_BYTES_MAX)))


def _unpack_database(archive: Path, copy: Path, visit: Callable[[Member], None]) -> None:
    for member in members_of(archive):
        if member.path == DATABASE.encode() and member.content is not None:
            with copy.open("wb") as target:
                member.content.save(target)
        else:
            visit(member)
    if not copy.exists():
        raise StorageError("it has no usable database")
