"""Writes a host's backup as a tar archive, and verifies it.

Source: docs/backup.md.
"""

import fcntl
import hashlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pmxcfs import __version__
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.damage_record import RecordedDamage, load_damage
from pmxcfs.core.host.files import unused_dated_path
from pmxcfs.core.options import DATABASE_NAME, host_name
from pmxcfs.core.pve.answers import RecordedVolumes
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.terminal.output import notes, path_argument
from pmxcfs.tools.backup import host_archive, host_files
from pmxcfs.tools.backup.damage import check_saved_tree, identity_of
from pmxcfs.tools.backup.host_files import FileType, HostFile, Skipped
from pmxcfs.tools.backup.losses import Loss, cluster_members, losses_since
from pmxcfs.tools.backup.rotation import rotate
from pmxcfs.tools.backup.settings import (
    Settings,
    directory_of,
    mount_of,
    normalised,
    remember_mount,
)
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.check.present import Evidence, PresentTree
from pmxcfs.tools.offline.catalog import (
    DATABASE,
    MANIFEST,
    VOLUMES,
    VOLUMES_BYTES_MAX,
    Archive,
    archives_in,
)
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.contents import read_contents
from pmxcfs.tools.offline.snapshots import private_copy, publish, take_snapshot
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.volumes import VolumeLister

LOCK: Final = "run/pmxcfs-backup.lock"


@dataclass(frozen=True, slots=True)
class Result:
    """A verified archive, its files, the paths that it lacks, and the removed archives.

    Attributes:
        kept: the outdated archives that stay for a file that newer backups have failed to save.
        damage: what does not work in the saved /etc/pve.
        new_damage: that of it which the previous backup has not found.
    """

    archive: str
    guests: int
    files: list[str]
    removed: list[str]
    kept: list[str]
    losses: list[Loss]
    is_on_boot_disk: bool
    skipped: list[Skipped]
    exclusion_warnings: list[str]
    damage: list[RecordedDamage]
    new_damage: list[RecordedDamage]


def back_up(settings: Settings, state_dir: Path, named_exclusions: Sequence[Path] = ()) -> Result:
    """Write one archive. Older ones are only removed once it has been verified.

    If the result has skipped paths, the archive is incomplete, which counts as a failure.

    Args:
        named_exclusions: this call's --exclude paths, some of which ``settings`` may not keep.
    """
    directory = directory_of(settings)
    database = state_dir / DATABASE_NAME
    if process.has_lost(database):
        raise CommandError(
            f"{database} is no longer the file that pmxcfs writes, so no backup was made: see "
            "pmxcfs-ctl explain"
        )
    with _locked(), tempfile.TemporaryDirectory(prefix="pmxcfs-db-") as private:
        snapshot = take_snapshot(database, Path(private, DATABASE_NAME))
        found = examine(snapshot, is_complete=True)
        if found.is_refused or not found.is_readable:
            raise CommandError(
                f"{database} is damaged or empty, so no backup was made. For details, run "
                f"pmxcfs-db check {path_argument(database)}"
            )
        for problem in found.problems:
            notes.print(f"warning: {problem.sentence}")
        with private_copy(snapshot) as copy:
            present = read_contents(copy)

        # No other directory is read: a share that hangs must not prevent a backup elsewhere.
        last = LastBackup.load(state_dir)
        earlier = archives_in([directory], installation(), last)
        members = {*map(os.fsdecode, cluster_members(present))}
        volumes = VolumeLister(host_name(), present.files.get(STORAGES, b"")).record(members)
        tree = PresentTree(present.files, Evidence(Context(Inventory(volumes), members)))
        losses = losses_since(earlier, present, tree.abandoned_volumes())
        number = _next_number(earlier, last)
        archive = unused_dated_path(directory, f"pmxcfs-{host_name()}-", "Z.tar.gz")
        saved = host_files.collect(
            host_files.ROOT, settings.selection, _is_archive_in(directory.resolve())
        )
        manifest = {
            "name": archive.name,
            "node": host_name(),
            "installation": installation(),
            "software": __version__,
            "number": number,
            "guests": len(present.guests),
            "lost": {loss.archive.name: loss.vmids for loss in losses},
            "host_files": host_archive.manifest_entry(saved),
        }
        now_s = int(time.time())
        own = {
            MANIFEST: HostFile(FileType.FILE, json.dumps(manifest).encode() + b"\n", 0o600, now_s),
            DATABASE: HostFile(FileType.FILE, snapshot.read_bytes(), 0o600, now_s),
        }
        if listed := _as_text(volumes):
            own[VOLUMES] = HostFile(FileType.FILE, listed, 0o600, now_s)
        _write(archive, own, saved.files, settings)

        known = {*map(identity_of, load_damage(state_dir))}
        damage = check_saved_tree(present.files, volumes, members, earlier, state_dir)
        removed: list[Path] = []
        kept: list[Path] = []
        if found.is_sound:
            needed = {loss.archive.name for loss in losses}
            needed |= {each["last_good"] for each in damage}
            removed, kept = rotate(earlier, settings.keep, present, needed, saved)
        is_on_boot_disk = mount_of(directory) == Path("/")
        last_good = str(losses[0].archive.path) if losses else ""
        skipped = [f"/{each.path}" for each in saved.skipped]
        try:
            LastBackup(archive, number, is_on_boot_disk, last_good, skipped).save(state_dir)
        except OSError as error:
            notes.print(f"warning: status will not show this backup: {state_dir}: {error.strerror}")
        remember_mount(settings)
    files = [path for path, file in saved.files.items() if file.type is not FileType.DIRECTORY]
    named = map(normalised, named_exclusions)
    cancelled = [each[1:] for each in named if each not in settings.exclude]
    return Result(
        str(archive),
        len(present.guests),
        [DATABASE, *files],
        [*map(str, removed)],
        [*map(str, kept)],
        losses,
        is_on_boot_disk,
        saved.skipped,
        host_files.exclusion_warnings(host_files.ROOT, saved, cancelled),
        damage,
        [each for each in damage if identity_of(each) not in known],
    )


def _as_text(volumes: RecordedVolumes | None) -> bytes:
    """Return the list of volumes that the archive records; nothing without Proxmox VE."""
    text = b"" if volumes is None else volumes.to_json()
    if len(text) > VOLUMES_BYTES_MAX:
        notes.print("warning: there are too many volumes, so the archive does not list them")
        return b""
    return text


def _next_number(earlier: Sequence[Archive], last: LastBackup | None) -> int:
    numbers = [each.number for each in earlier if each.node == host_name()]
    if last is not None:  # it may be in another directory
        numbers.append(last.number)
    return max(numbers, default=0) + 1


@contextmanager
def _locked() -> Iterator[None]:
    """Keep a second backup out, which could remove this one's archive as an old one."""
    descriptor = os.open(host_files.ROOT / LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(
                "another backup of this host is running: wait for it to finish"
            ) from None
        yield
    finally:
        os.close(descriptor)


def _is_archive_in(directory: Path) -> Callable[[Path], bool]:
    """Return a test for earlier archives, which an included directory must not add to each new."""
    return lambda path: path.parent == directory and path.match("pmxcfs-*.tar.gz")


def installation() -> str:
    """Return what tells this host from another, or an earlier installation, with its name."""
    machine = host_files.ROOT / "etc/machine-id"
    digest = hashlib.sha256(machine.read_bytes() if machine.exists() else b"")
    return digest.hexdigest()[:16]


def _write(
    archive: Path, own: Mapping[str, HostFile], files: Mapping[str, HostFile], settings: Settings
) -> None:
    partial = archive.with_name(f".pmxcfs-{host_name()}.partial")
    try:
        partial.unlink(missing_ok=True)
        descriptor = os.open(partial, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            if os.fstat(descriptor).st_mode & 0o077 and not settings.allows_readable:
                raise CommandError(
                    f"other users could read the keys in a backup in {archive.parent}: mount it "
                    "with file_mode=0600 (CIFS) or umask=077 (FAT). If you trust everyone who "
                    "can read that directory, add --allow-readable"
                )
            host_archive.write_tar(file, {**own, **host_archive.as_members(files)})
            file.flush()
            os.fsync(descriptor)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # verify what the disk has
        if not host_archive.has_content(partial, own, files):
            raise CommandError(
                "verification failed, because the archive differs when it is read back: check "
                f"{archive.parent}"
            )
        publish(partial, archive)
    except OSError as error:
        raise CommandError(f"cannot write {archive}: {error.strerror}") from error
    finally:
        with suppress(OSError):
            partial.unlink()
