"""The settings of a backup, and the checks of the directory that they name."""

import json
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import mount_on, write_atomically
from pmxcfs.core.options import MOUNTPOINT
from pmxcfs.core.terminal.output import path_argument
from pmxcfs.tools.backup import host_archive, host_files
from pmxcfs.tools.backup.host_files import Selection

SETTINGS: Final = "etc/pmxcfs-backup.json"
DIRECTORY: Final = "/var/backups/pmxcfs"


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
            values = json.loads((host_files.ROOT / SETTINGS).read_bytes())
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
        values = asdict(self) | {"mount": str(mount_of(Path(self.directory)))}
        write_atomically(host_files.ROOT / SETTINGS, json.dumps(values).encode() + b"\n", 0o644)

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
        added, removed = [*map(normalised, include)], [*map(normalised, exclude)]
        for path in (*added, *removed):
            if path == "/":
                raise CommandError("specify a file or directory below /, such as /usr/local/bin")
            if path in added and path in removed:
                raise CommandError(f"{path} cannot be both included and excluded")
        unusable = {path: host_files.problem_of(host_files.ROOT, path[1:]) for path in added}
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
            if is_pattern and host_files.problem_of(host_files.ROOT, path[1:]):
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


def normalised(path: Path) -> str:
    """Return a path as the settings store it."""
    return "/" + os.path.abspath(path).lstrip("/")  # noqa: PTH100  # resolve() follows links


def _absolute_paths(values: object) -> tuple[str, ...]:
    """Validate a list of paths from the settings file, which an operator may have edited."""
    if not isinstance(values, list):
        raise TypeError(values)
    paths = tuple(os.path.normpath(each) for each in values)
    if not all(each.startswith("/") and host_archive.is_plain_path(each[1:]) for each in paths):
        raise ValueError(values)
    return paths


def directory_of(settings: Settings) -> Path:
    """Return the directory for the archives. Raise CommandError if none may be written there."""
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


def mount_of(directory: Path) -> Path:
    """Return the mount point of a directory's file system."""
    place = directory.resolve()
    return next(filter(mount_on, (place, *place.parents)), Path("/"))


def _require_mounts(directory: Path, settings: Settings) -> None:
    """Fail if the archive would land in the directory that a missing mount has uncovered."""
    expected = {Path(settings.mount or "/"): f"remove /{SETTINGS}, and enable the backup again"}
    with suppress(FileNotFoundError):
        fstab = os.fsdecode((host_files.ROOT / "etc/fstab").read_bytes())
        for place in re.findall(r"(?m)^[ \t]*[^#\s]\S*[ \t]+(/\S*)", fstab):
            expected[Path(place.replace(r"\040", " "))] = "remove it from /etc/fstab"
    for place, way_out in expected.items():
        if place.name and directory.is_relative_to(place) and not mount_on(place):
            raise CommandError(
                f"nothing is mounted on {place}, so no backup was made. Mount it. If it is no "
                f"longer a mount point, {way_out}"
            )


def remember_mount(used: Settings) -> None:
    """Store the mount on which the timer's directory is now, unless its settings have it."""
    with suppress(OSError):  # the backup itself has succeeded
        saved = Settings.load()
        is_timers = (host_files.ROOT / SETTINGS).exists() and saved.directory == used.directory
        if is_timers and saved.mount != str(mount_of(Path(saved.directory))):
            saved.save()
