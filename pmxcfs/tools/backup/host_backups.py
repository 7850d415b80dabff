"""Writes a host's backup as a tar archive, verifies it, and removes old ones.

Source: docs/backup.md.
"""

import fcntl
import hashlib
import json
import os
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from pmxcfs import __version__
from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.files import mount_on, unused_dated_path, write_atomically
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, host_name
from pmxcfs.core.terminal.output import notes, path_argument
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.backup import host_archive, host_files
from pmxcfs.tools.backup.host_files import FileType, HostFile, HostFiles, Selection, Skipped
from pmxcfs.tools.offline.catalog import (
    DATABASE,
    MANIFEST,
    VOLUMES,
    VOLUMES_BYTES_MAX,
    Archive,
    archives_in,
)
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.contents import Contents, lost_guests, read_contents
from pmxcfs.tools.offline.snapshots import private_copy, publish, take_snapshot
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.volumes import VolumeLister

ROOT = Path("/")
SETTINGS: Final = "etc/pmxcfs-backup.json"
LOCK: Final = "run/pmxcfs-backup.lock"
DIRECTORY: Final = "/var/backups/pmxcfs"
TASK_LOGS: Final = (
    "var/log/pve/tasks/active",
    "var/log/pve/tasks/index",
    "var/log/pve/tasks/index.1",
)

_DESTROY_TASK: Final = re.compile(rb"(?m)^UPID:(?:[^:]+:){3}([0-9A-F]{8}):(?:qm|vz)destroy:(\d+):")
"""Captures a task's start time and guest. Source: PVE::UPID."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Where backups go, how many of them stay there, and which further paths they contain.

    Attributes:
        mount: the mount point on which the directory was; empty if that is not known yet.
        allows_readable: whether a file system that lets other users read the archive is accepted.
        include: absolute paths that are saved in addition to the default host files.
        exclude: absolute paths that are left out.
    """

    directory: str = DIRECTORY
    keep: int = 14
    mount: str = ""
    allows_readable: bool = False
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    @classmethod
    def load(cls) -> "Settings":
        """Return the settings of the timer, or the defaults."""
        try:
            values = json.loads((ROOT / SETTINGS).read_bytes())
            return cls(
                os.fspath(values["directory"]),
                max(1, int(values["keep"])),
                os.fspath(values.get("mount", "")),
                values.get("allows_readable") is True,
                _absolute_paths(values.get("include", [])),
                _absolute_paths(values.get("exclude", [])),
            )
        except FileNotFoundError:
            return cls()
        except (ValueError, LookupError, TypeError) as error:
            raise CommandError(
                f"/{SETTINGS} is damaged: remove it, and run pmxcfs-ctl backup --enable DIR"
            ) from error

    def save(self) -> None:
        """Make these the settings of the timer, with the mount that the directory is on now."""
        values = asdict(self) | {"mount": str(_mount_of(Path(self.directory)))}
        write_atomically(ROOT / SETTINGS, json.dumps(values).encode() + b"\n", 0o644)

    def with_options(
        self, directory: Path | None, keep: int | None, *, allows_readable: bool
    ) -> "Settings":
        """Return the settings of one run. What is known of a directory holds for no other."""
        place = str(directory.absolute()) if directory else self.directory
        known = self if place == self.directory else Settings(place)
        return replace(
            self,
            directory=place,
            keep=keep or self.keep,
            mount=known.mount,
            allows_readable=allows_readable or known.allows_readable,
        )

    def with_paths(self, include: Sequence[Path], exclude: Sequence[Path]) -> "Settings":
        """Add to the included and excluded paths. Each option cancels the other for its path.

        A path whose inclusion is cancelled is also excluded if another path would still save it.

        Raises:
            CommandError: a path cannot be included or excluded.
        """
        added, removed = [*map(_normalised, include)], [*map(_normalised, exclude)]
        for path in (*added, *removed):
            if path == "/":
                raise CommandError("specify a file or directory below /, such as /usr/local/bin")
            if path in added and path in removed:
                raise CommandError(f"{path} cannot be both included and excluded")
        unusable = {path: host_files.problem_of(ROOT, path[1:]) for path in added}
        for path, problem in unusable.items():
            if problem and path not in self.exclude:  # a mistyped exclusion can be cancelled
                raise CommandError(f"{path} cannot be included: {problem.explanation}")
        for path in removed:
            if host_files.is_always_saved(path[1:]) and path not in self.include:
                raise CommandError(
                    f"{path} cannot be excluded: every backup contains {MOUNTPOINT} and the host's "
                    "identity files"
                )
            is_pattern = set(path) & set("*?[") and path not in self.include
            if is_pattern and host_files.problem_of(ROOT, path[1:]):
                raise CommandError(
                    f"{path} cannot be excluded: --exclude does not support wildcards. Specify "
                    "each file, or their directory"
                )
        included = [
            each for each in (*self.include, *added) if not (each in removed or unusable.get(each))
        ]
        remaining = Selection(included=[each[1:] for each in included])
        excluded = [each for each in self.exclude if each not in added]
        excluded += [
            each
            for each in removed
            if each not in self.include
            or (
                host_files.is_covered(each[1:], remaining)
                and not host_files.is_always_saved(each[1:])
            )
        ]
        return replace(
            self, include=tuple(dict.fromkeys(included)), exclude=tuple(dict.fromkeys(excluded))
        )

    @property
    def selection(self) -> Selection:
        """The host files to save."""
        return Selection(
            included=[each[1:] for each in self.include],
            excluded=[each[1:] for each in self.exclude],
        )


def _normalised(path: Path) -> str:
    return "/" + os.path.abspath(path).lstrip("/")  # noqa: PTH100  # resolve() follows links


def _absolute_paths(values: object) -> tuple[str, ...]:
    """Validate a list of paths from the settings file, which an operator may have edited."""
    if not isinstance(values, list):
        raise TypeError(values)
    paths = tuple(os.path.normpath(each) for each in values)
    if not all(each.startswith("/") and host_archive.is_plain_path(each[1:]) for each in paths):
        raise ValueError(values)
    return paths


@dataclass(frozen=True, slots=True)
class Loss:
    """Guests that have vanished by accident, and the last good backup, which still has them."""

    archive: Archive
    vmids: list[int]


@dataclass(frozen=True, slots=True)
class Result:
    """A verified archive, its files, the paths that it lacks, and the removed archives.

    Attributes:
        kept: the outdated archives that stay for a file that newer backups have failed to save.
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


def back_up(settings: Settings, state_dir: Path, named_exclusions: Sequence[Path] = ()) -> Result:
    """Write one archive. Older ones are only removed once it has been verified.

    If the result has skipped paths, the archive is incomplete, which counts as a failure.

    Args:
        named_exclusions: this call's --exclude paths, some of which ``settings`` may not keep.
    """
    directory = _directory_of(settings)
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
        losses = losses_since(earlier, present)
        number = _next_number(earlier, last)
        archive = unused_dated_path(directory, f"pmxcfs-{host_name()}-", "Z.tar.gz")
        saved = host_files.collect(ROOT, settings.selection, _is_archive_in(directory.resolve()))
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
        if volumes := _volumes_of(present):
            own[VOLUMES] = HostFile(FileType.FILE, volumes, 0o600, now_s)
        _write(archive, own, saved.files, settings)

        outdated = _outdated(earlier, settings.keep, present, losses) if found.is_sound else []
        kept = _with_skipped_files(earlier, outdated, saved)
        removed = _remove([each.path for each in outdated if each not in kept])
        is_on_boot_disk = _mount_of(directory) == Path("/")
        last_good = str(losses[0].archive.path) if losses else ""
        skipped = [f"/{each.path}" for each in saved.skipped]
        try:
            LastBackup(archive, number, is_on_boot_disk, last_good, skipped).save(state_dir)
        except OSError as error:
            notes.print(f"warning: status will not show this backup: {state_dir}: {error.strerror}")
        _remember_mount(settings)
    files = [path for path, file in saved.files.items() if file.type is not FileType.DIRECTORY]
    named = map(_normalised, named_exclusions)
    cancelled = [each[1:] for each in named if each not in settings.exclude]
    return Result(
        str(archive),
        len(present.guests),
        [DATABASE, *files],
        [*map(str, removed)],
        [str(each.path) for each in kept],
        losses,
        is_on_boot_disk,
        saved.skipped,
        host_files.exclusion_warnings(ROOT, saved, cancelled),
    )


def _volumes_of(present: Contents) -> bytes:
    """Return the list of volumes that the archive records; nothing without Proxmox VE."""
    nodes = sorted(map(os.fsdecode, _cluster_members(present)))
    volumes = VolumeLister(host_name(), present.files.get(b"storage.cfg", b"")).record(nodes)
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


def _directory_of(settings: Settings) -> Path:
    directory = Path(settings.directory)
    if directory.is_relative_to(MOUNTPOINT) or directory.resolve().is_relative_to(MOUNTPOINT):
        raise CommandError(
            f"a backup of {MOUNTPOINT} cannot be stored inside that file system: specify another "
            "directory"
        )
    if settings.directory == DIRECTORY:
        directory.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)
    exists = directory.is_dir()  # first, since an access can trigger an automount
    _require_mounts(directory.resolve(), settings)
    if not exists:  # it may be on a disk that is not mounted
        raise CommandError(
            f"there is no directory {directory}. Mount its disk, or run mkdir -p "
            + path_argument(directory)
        )
    return directory


def _mount_of(directory: Path) -> Path:
    place = directory.resolve()
    return next(filter(mount_on, (place, *place.parents)), Path("/"))


def _require_mounts(directory: Path, settings: Settings) -> None:
    """Fail if the archive would land in the directory that a missing mount has uncovered."""
    expected = {Path(settings.mount or "/"): f"remove /{SETTINGS}, and enable the backup again"}
    with suppress(FileNotFoundError):
        fstab = os.fsdecode((ROOT / "etc/fstab").read_bytes())
        for place in re.findall(r"(?m)^[ \t]*[^#\s]\S*[ \t]+(/\S*)", fstab):
            expected[Path(place.replace(r"\040", " "))] = "remove it from /etc/fstab"
    for place, way_out in expected.items():
        if place.name and directory.is_relative_to(place) and not mount_on(place):
            raise CommandError(
                f"nothing is mounted on {place}, so no backup was made. Mount it. If it is no "
                f"longer a mount point, {way_out}"
            )


def _remember_mount(used: Settings) -> None:
    """Store the mount on which the timer's directory is now, unless its settings have it."""
    with suppress(OSError):  # the backup itself has succeeded
        saved = Settings.load()
        is_timers = (ROOT / SETTINGS).exists() and saved.directory == used.directory
        if is_timers and saved.mount != str(_mount_of(Path(saved.directory))):
            saved.save()


@contextmanager
def _locked() -> Iterator[None]:
    """Keep a second backup out, which could remove this one's archive as an old one."""
    descriptor = os.open(ROOT / LOCK, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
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
    machine = ROOT / "etc/machine-id"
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


# Which archives stay.


def _outdated(
    earlier: Sequence[Archive], keep: int, present: Contents, losses: Sequence[Loss]
) -> list[Archive]:
    """Return the archives that /etc/pve no longer needs, now that there is a new one of it."""
    newest_first = [each for each in reversed(earlier) if each.is_managed]
    staying = newest_first[: keep - 1]
    staying += [loss.archive for loss in losses]
    with_guests = [each for each in newest_first if each.guests]
    if with_guests and not present.guests:  # even if they seem to be removed on purpose
        staying.append(with_guests[0])
    return [each for each in newest_first if each not in staying]


def _with_skipped_files(
    earlier: Sequence[Archive], outdated: Sequence[Archive], new: HostFiles
) -> list[Archive]:
    """Return the outdated archives that are the last to have a file that a newer one has skipped.

    Such an archive stands in for the newer ones, so it stays for as long as one of those does.
    """
    if not outdated or not (new.skipped or any(each.skipped for each in earlier)):
        return []
    skipped = {_without_pattern(each.path) for each in new.skipped}
    in_newer = _names_of(new)
    kept = []
    for archive in reversed([each for each in earlier if each.is_own]):
        try:
            names = _names_of(host_archive.read_host_files(archive.path))
            is_last = any(host_files.is_below_any(path, skipped) for path, _ in names - in_newer)
        except StorageError:  # its readable part may have such a file
            names, is_last = set(), bool(skipped)
        if archive in outdated and is_last:
            kept.append(archive)
        if archive not in outdated or is_last:
            in_newer |= names
            skipped.update(map(_without_pattern, archive.skipped))
    return kept


def _names_of(found: HostFiles) -> set[tuple[str, FileType]]:
    """Return the files and links. A link is no copy of the file that it has replaced."""
    files = found.files.items()
    return {(path, file.type) for path, file in files if file.type is not FileType.DIRECTORY}


def _without_pattern(path: str) -> str:
    """Return a skipped path, or for a default pattern the directory that could not be listed."""
    is_pattern = "*" in path and path in host_files.DEFAULT_PATHS
    return path.rpartition("/")[0] if is_pattern else path


def _remove(archives: Sequence[Path]) -> list[Path]:
    """Remove archives, and return those that are gone."""
    removed = []
    for path in archives:
        try:
            path.unlink()
        except OSError as error:
            notes.print(f"warning: cannot remove the old archive {path}: {error.strerror}")
        else:
            removed.append(path)
    return removed


def losses_since(archives: Sequence[Archive], present: Contents) -> list[Loss]:
    """Return the guests that ``present`` lacks by accident, the oldest loss first.

    Each backup passes the known losses on to the next in its directory. A loss ends when its guests
    are back, or when the operator renames or removes the archive that has them.
    """
    own = [each for each in archives if each.is_own]
    holders = _holders_of_lost_guests(own, present)
    losses = []
    for archive in own:
        vmids = {vmid for vmid, name in holders.items() if name == archive.name}
        vmids -= present.guests.keys() - present.empty_guests
        if vmids and archive.is_managed:
            losses.append(Loss(archive, sorted(vmids)))
    return losses


def _holders_of_lost_guests(archives: Sequence[Archive], present: Contents) -> dict[int, str]:
    """Map each lost guest to the name of the last archive that has it."""
    for archive in reversed(archives):
        if not archive.number and not archive.guests:
            continue  # an earlier release may have made it after a loss, and did not record that
        try:
            before = archive.read()
        except StorageError:
            continue
        known = {vmid: name for name, vmids in archive.lost.items() for vmid in vmids}
        new = lost_guests(before, present, _cluster_members(present), _destroyed_since(archive))
        return known | dict.fromkeys(new, archive.name)
    return {}


def _cluster_members(present: Contents) -> set[bytes]:
    """Return this host and the nodes in corosync.conf, whose local copy outlives an ``rm -r``."""
    text = present.files.get(COROSYNC_CONF, b"")
    if not text:
        with suppress(OSError):
            text = (ROOT / "etc/corosync/corosync.conf").read_bytes()
    names = [host_name(), *(host.name for host in settings_of(text).hosts)]
    return {os.fsencode(name) for name in names if name}


def _destroyed_since(archive: Archive) -> set[int]:
    """Return the guests that tasks on this host have destroyed. VMIDs are reused."""
    tasks = []
    for log in TASK_LOGS:
        with suppress(OSError):
            tasks += _DESTROY_TASK.findall((ROOT / log).read_bytes())
    return {int(vmid) for start_s, vmid in tasks if int(start_s, 16) >= archive.time_s}
