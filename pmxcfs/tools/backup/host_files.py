"""Collects the files outside /etc/pve that rebuilding a host needs.

Nothing here enters /etc/pve, which may hang. A path that cannot be saved makes the backup
incomplete, but does not keep anything else from being saved.

Source: docs/backup-rules.md, "Host files".
"""

import errno
import grp
import os
import pwd
import re
import stat
import subprocess
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final

from pmxcfs.core.host.files import mount_on
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from pmxcfs.tools.offline.archive_reader import MIB, PATH_BYTES_MAX

ROOT = Path("/")

FILE_BYTES_MAX: Final = 16 * MIB
TOTAL_BYTES_MAX: Final = 64 * MIB
PATHS_MAX: Final = 10_000
_PATH_BYTES_MAX: Final = PATH_BYTES_MAX - 64  # leaves room for the name of the inner archive
_LINK_HOPS_MAX: Final = 40
_NAMES_SHOWN_MAX: Final = 5
_DPKG_TIMEOUT_S: Final = 60

PACKAGES: Final = "pmxcfs-packages.txt"
"""The list of installed packages. It is generated, and is no file of the host."""

IDENTITY_PATHS: Final = """
    etc/corosync etc/hostname etc/hosts etc/resolv.conf
    etc/network/interfaces etc/network/interfaces.d etc/ssh/ssh_host_*
    etc/default/pmxcfs etc/vzdump.conf
""".split()  # noqa: SIM905
"""The paths that every release saves. A restore reads them, so links to files are followed."""

REBUILD_PATHS: Final = {
    "network": "etc/network etc/systemd/network etc/netplan etc/frr etc/wireguard "
    "etc/nftables.conf etc/iptables etc/dnsmasq.conf etc/dnsmasq.d etc/udev/rules.d "
    "usr/local/lib/systemd/network",
    "boot and kernel": "etc/default etc/kernel etc/grub.d/*custom* etc/initramfs-tools "
    "etc/modules etc/modules-load.d etc/modprobe.d etc/sysctl.conf etc/sysctl.d etc/ksmtuned.conf",
    "storage": "etc/fstab etc/crypttab etc/hostid etc/zfs etc/lvm/*.conf etc/lvm/backup etc/mdadm "
    "etc/iscsi etc/nvme etc/multipath etc/multipath.conf etc/ceph etc/exports etc/samba/smb.conf "
    "etc/smartd.conf",
    "mail": "etc/postfix etc/aliases etc/mailname root/.forward",
    "jobs and services": "etc/crontab etc/cron.* var/spool/cron/crontabs etc/systemd/system "
    "etc/systemd/*.conf etc/systemd/*.conf.d etc/rc.local etc/nut etc/apcupsd "
    "var/lib/vz/snippets etc/pmxcfs-backup.json",
    "users and ssh": "etc/passwd etc/group etc/subuid etc/subgid etc/sudoers etc/sudoers.d etc/ssh",
    "time": "etc/timezone etc/localtime etc/chrony",
    "packages": "etc/apt",
}
"""The other default paths, by subject. Only the last component of a path may have wildcards."""

DEFAULT_PATHS: Final = (*IDENTITY_PATHS, *" ".join(REBUILD_PATHS.values()).split())

_IN_DATABASE: Final = PurePosixPath(MOUNTPOINT.relative_to("/"))
_DAEMON_STATE: Final = PurePosixPath(STATE_DIR.relative_to("/"))


class FileType(StrEnum):
    """What kind of file a ``HostFile`` is."""

    FILE = "file"
    DIRECTORY = "directory"
    LINK = "link"


@dataclass(frozen=True, slots=True)
class HostFile:
    """A file, directory or symbolic link. The ``content`` of a link is its target."""

    type: FileType
    content: bytes = b""
    mode: int = 0o644
    mtime_s: int = 0
    uid: int = 0
    gid: int = 0
    user: str = ""
    group: str = ""


class Reason(StrEnum):
    """Why a path was not saved."""

    MISSING = "missing"
    UNREADABLE = "unreadable"
    SPECIAL = "special"
    TOO_LARGE = "too-large"
    FULL = "full"
    MOUNT = "mount"
    LINK = "link"
    DATABASE = "database"


_EXPLANATIONS: Final = {
    Reason.MISSING: "it does not exist",
    Reason.UNREADABLE: "it cannot be read: {detail}",
    Reason.SPECIAL: "it is a device or a named pipe",
    Reason.TOO_LARGE: f"it is larger than {FILE_BYTES_MAX // MIB} MiB, the limit for one file",
    Reason.FULL: (
        f"the host files have reached their limit of {TOTAL_BYTES_MAX // MIB} MiB or {PATHS_MAX} "
        "paths, so the archive lacks {detail}. Exclude large directories with pmxcfs-ctl backup "
        "--exclude"
    ),
    Reason.MOUNT: "it is on another file system. To save it, pass it to pmxcfs-ctl backup "
    "--include",
    Reason.LINK: (
        "its target is not included. To save the target, pass {detail} to pmxcfs-ctl backup "
        "--include"
    ),
    Reason.DATABASE: f"it belongs to {MOUNTPOINT}, which every backup contains as a database",
}
_OUTCOMES: Final = {
    Reason.FULL: "was not saved completely",
    Reason.LINK: "was saved only as a symbolic link",
}


@dataclass(frozen=True, slots=True)
class Skipped:
    """A path that a backup lacks. ``detail`` is an error, a link's target, or the lost paths."""

    path: str
    reason: Reason
    detail: str = ""

    @property
    def explanation(self) -> str:
        """The reason, as a clause for the operator."""
        return _EXPLANATIONS[self.reason].format(detail=self.detail)

    @property
    def predicate(self) -> str:
        """What happened and why, as the rest of a sentence that begins with the path."""
        return f"{_OUTCOMES.get(self.reason, 'was not saved')}: {self.explanation}"


@dataclass(frozen=True, slots=True)
class Selection:
    """Which paths to save. All are relative to the host's root directory.

    Attributes:
        defaults: patterns, which may match nothing.
        included: literal paths, which are expected to exist.
        excluded: literal paths. They do not affect ``IDENTITY_PATHS``, or included paths below.
    """

    defaults: Sequence[str] = DEFAULT_PATHS
    included: Sequence[str] = ()
    excluded: Sequence[str] = ()


@dataclass(slots=True)
class HostFiles:
    """The files of a host or of an archive, by their relative paths, and what is missing.

    Attributes:
        sources: where each file was read, after links were resolved. Empty for an archive.
        used_exclusions: the excluded paths that have left something out. Empty for an archive.
    """

    selection: Selection
    files: dict[str, HostFile] = field(default_factory=dict)
    skipped: list[Skipped] = field(default_factory=list)
    sources: dict[str, Path] = field(default_factory=dict)
    used_exclusions: set[str] = field(default_factory=set)


class _InDatabaseError(Exception):
    """A path leads into /etc/pve, or to the files of its database."""


class _FullError(Exception):
    """The limit for all files together is reached."""


def collect(
    root: Path, selection: Selection, is_ignored: Callable[[Path], bool] = lambda _: False
) -> HostFiles:
    """Read the selected files below a host's root directory, and list its packages.

    Args:
        is_ignored: whether to leave out a file without a message.
    """
    collector = _Collector(root, selection, is_ignored)
    collector.add_packages()
    for pattern in selection.defaults:
        collector.add_default(pattern)
    for path in selection.included:
        collector.add_included(path)
    return collector.found


def problem_of(root: Path, path: str) -> Skipped | None:
    """Return why a path cannot be included at all, without reading it."""
    try:
        _locate(root, path, follows_link=False).lstat()
    except _InDatabaseError:
        return Skipped(path, Reason.DATABASE)
    except OSError as error:
        return _skipped_for(path, error)
    return None


def is_always_saved(path: str) -> bool:
    """Whether a path is the database or an identity file, which cannot be excluded."""
    patterns = (*IDENTITY_PATHS, str(_IN_DATABASE), str(_DAEMON_STATE))
    return any(is_below(path, each) or fnmatchcase(path, each) for each in patterns)


def is_covered(path: str, selection: Selection) -> bool:
    """Whether a path is one of the default or included paths, or inside one."""
    places = (PurePosixPath("/", path), *PurePosixPath("/", path).parents)
    is_default = any(place.match(f"/{each}") for place in places for each in selection.defaults)
    return is_default or any(is_below(path, each) for each in selection.included)


def exclusion_warnings(root: Path, found: HostFiles, cancelled: Sequence[str]) -> list[str]:
    """Return a sentence for each exclusion that has not kept its files out of ``found``.

    Args:
        cancelled: paths that were passed to --exclude, but have only cancelled an --include.
    """
    warnings = []
    for excluded in dict.fromkeys((*found.selection.excluded, *cancelled)):
        places = [
            str(_locate_excluded(root, excluded, found.selection, follows_link=follows_link))
            for follows_link in (False, True)
        ]
        saved = [
            f"/{path}"
            for path, source in sorted(found.sources.items())
            if found.files[path].type is not FileType.DIRECTORY
            if is_below(path, excluded) or any(is_below(str(source), each) for each in places)
        ]
        if saved:
            warnings.append(
                f"despite --exclude /{excluded}, the archive contains "
                f"{abbreviate_names(saved, _NAMES_SHOWN_MAX)}. The host's identity files, such as "
                "its SSH keys, are always saved. Exclude any other file by its own path"
            )
        elif excluded not in (*found.used_exclusions, *cancelled):
            warnings.append(
                f"--exclude /{excluded} had no effect, because the path does not exist or is not "
                "part of the backup. Check its spelling"
            )
    return warnings


def is_below(path: str, directory: str) -> bool:
    """Whether a relative path is ``directory``, or inside it."""
    return path == directory or path.startswith(f"{directory}/")


def is_below_any(path: str, directories: Collection[str]) -> bool:
    """Whether a relative path is in a set, or inside one of its directories. "" is the root."""
    while path and path not in directories:
        path = path.rpartition("/")[0]
    return path in directories


class _Collector:
    def __init__(
        self, root: Path, selection: Selection, is_ignored: Callable[[Path], bool]
    ) -> None:
        self.found = HostFiles(selection)
        self._root = root
        self._is_ignored = is_ignored
        self._size_bytes = 0
        self._skipped: set[Skipped] = set()
        self._excluded = {
            path: str(_locate_excluded(root, path, selection, follows_link=False))
            for path in selection.excluded
        }

    def add_packages(self) -> None:
        try:
            if (self._root / "var/lib/dpkg/status").exists():
                self.found.files[PACKAGES] = HostFile(FileType.FILE, _package_list(self._root))
        except (OSError, subprocess.SubprocessError) as error:
            self._skip(Skipped(PACKAGES, Reason.UNREADABLE, str(error)))

    def add_default(self, pattern: str) -> None:
        is_identity = pattern in IDENTITY_PATHS
        for path in self._matches(pattern):
            if is_identity or not self._excludes_default(path):
                self._add_tree(path, is_identity=is_identity)

    def _excludes_default(self, path: str) -> bool:
        """Whether a default path is at or below an excluded one, which then counts as used."""
        place = self._root / path
        with suppress(_InDatabaseError, OSError):
            place = _locate(self._root, path, follows_link=False)
        used = {
            name
            for name, excluded in self._excluded.items()
            if is_below(path, name) or is_below(str(place), excluded)
        }
        self.found.used_exclusions |= used
        return bool(used)

    def _excludes_entry(self, path: str, place: str) -> bool:
        """Whether a directory's entry is itself excluded, which then counts as used."""
        used = {name for name, each in self._excluded.items() if name == path or each == place}
        self.found.used_exclusions |= used
        return bool(used)

    def add_included(self, path: str) -> None:
        if problem := problem_of(self._root, path):
            self._skip(problem)
            return
        self._add_tree(path, is_identity=False)
        added = self.found.files.get(path)
        if added and added.type is FileType.LINK:
            with suppress(_InDatabaseError, OSError):  # then there is no target to include
                target = _locate(self._root, path, follows_link=True).relative_to(self._root)
                if not is_covered(str(target), self.found.selection):
                    self._skip(Skipped(path, Reason.LINK, f"/{target}"))

    def _matches(self, pattern: str) -> list[str]:
        parent, _, name = pattern.rpartition("/")
        try:
            directory = _locate(self._root, parent, follows_link=True)
            if "*" not in name:
                (directory / name).lstat()
                return [pattern]
            names = sorted(each.name for each in directory.iterdir())
        except (FileNotFoundError, NotADirectoryError, _InDatabaseError):
            return []
        except OSError as error:
            if pattern in IDENTITY_PATHS or not self._excludes_default(pattern):
                self._skip(_skipped_for(pattern, error))
            return []
        return [f"{parent}/{each}" for each in names if fnmatchcase(each, name)]

    def _add_tree(self, top: str, *, is_identity: bool) -> None:
        waiting = [top]
        while waiting:
            path = waiting.pop()
            try:
                waiting += reversed(self._add(path, is_top=path == top, is_identity=is_identity))
            except _InDatabaseError:  # as below an included /etc; nothing is missing
                continue
            except _FullError:
                self._skip(Skipped(path, Reason.FULL, f"/{path}"))
            except OSError as error:
                self._skip(_skipped_for(path, error))

    def _add(self, path: str, *, is_top: bool, is_identity: bool) -> list[str]:
        """Add one path, and return the paths in it if it is a directory."""
        known = self.found.files.get(path)
        if known and known.type is not FileType.DIRECTORY:
            return []
        if len(os.fsencode(path)) > _PATH_BYTES_MAX:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        place = _locate(self._root, path, follows_link=False)
        if is_identity:
            place = self._target_of(path, may_be_directory=is_top) or place
        if self._is_ignored(place):
            return []
        state = place.lstat()
        if stat.S_ISLNK(state.st_mode):
            self._store(path, place, FileType.LINK, bytes(place.readlink()), state)
        elif stat.S_ISREG(state.st_mode):
            self._add_file(path, place, state)
        elif stat.S_ISDIR(state.st_mode):
            self._store(path, place, FileType.DIRECTORY, b"", state)
            return self._children(path, place, is_identity=is_identity)
        elif not stat.S_ISSOCK(state.st_mode):  # a socket's program creates it at each start
            self._skip(Skipped(path, Reason.SPECIAL))
        return []

    def _target_of(self, path: str, *, may_be_directory: bool) -> Path | None:
        """Return where a link leads, unless it dangles, enters /etc/pve, or could form a cycle."""
        with suppress(_InDatabaseError):
            target = _locate(self._root, path, follows_link=True)
            if target.is_file() or (may_be_directory and target.is_dir()):
                return target
        return None

    def _children(self, path: str, directory: Path, *, is_identity: bool) -> list[str]:
        selection = self.found.selection
        children = []
        with os.scandir(directory) as entries:
            for entry in entries:
                child = f"{path}/{entry.name}"
                if child in (str(_IN_DATABASE), str(_DAEMON_STATE)):
                    continue
                if not is_identity and self._excludes_entry(child, entry.path):
                    continue
                if not is_identity and child in selection.included:
                    continue  # an included path has its own turn
                # The mount table tells this without an access, which a dead share would block.
                if entry.is_dir(follow_symlinks=False) and _is_mount_point(Path(entry)):
                    self._skip(Skipped(child, Reason.MOUNT))
                else:
                    children.append(child)
        return sorted(children)

    def _add_file(self, path: str, place: Path, state: os.stat_result) -> None:
        content = b""
        if state.st_size <= FILE_BYTES_MAX:
            self._require_room(state.st_size)
            # These flags matter if the file has just been replaced by a link or a named pipe.
            descriptor = os.open(place, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
            with os.fdopen(descriptor, "rb") as file:
                content = file.read(FILE_BYTES_MAX + 1) or b""
        if max(state.st_size, len(content)) > FILE_BYTES_MAX:
            self._skip(Skipped(path, Reason.TOO_LARGE))
        else:
            self._store(path, place, FileType.FILE, content, state)

    def _store(
        self, path: str, place: Path, kind: FileType, content: bytes, state: os.stat_result
    ) -> None:
        files = self.found.files
        if path in files:
            return
        self._require_room(len(content))
        self._size_bytes += len(content)
        self.found.sources[path] = place
        user = group = ""
        with suppress(KeyError):
            user = pwd.getpwuid(state.st_uid).pw_name
        with suppress(KeyError):
            group = grp.getgrgid(state.st_gid).gr_name
        mode, mtime_s = stat.S_IMODE(state.st_mode), int(state.st_mtime)
        files[path] = HostFile(
            kind, content, mode, mtime_s, state.st_uid, state.st_gid, user, group
        )

    def _require_room(self, size_bytes: int) -> None:
        if len(self.found.files) >= PATHS_MAX or self._size_bytes + size_bytes > TOTAL_BYTES_MAX:
            raise _FullError

    def _skip(self, skipped: Skipped) -> None:
        if skipped not in self._skipped:
            self._skipped.add(skipped)
            self.found.skipped.append(skipped)


def _is_mount_point(directory: Path) -> bool:
    try:
        return mount_on(directory) is not None
    except FileNotFoundError:  # this system has no /proc
        return directory.is_mount()


def _skipped_for(path: str, error: OSError) -> Skipped:
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return Skipped(path, Reason.MISSING)
    return Skipped(path, Reason.UNREADABLE, error.strerror or str(error))


def _locate_excluded(root: Path, path: str, selection: Selection, *, follows_link: bool) -> Path:
    """Resolve the links in an excluded path, but only on file systems that the backup reads.

    A share may have been excluded because it hangs.
    """
    selected = [root / each for each in (*selection.defaults, *selection.included)]
    for each in selection.included:
        with suppress(_InDatabaseError, OSError):
            selected.append(_locate(root, each, follows_link=False))

    def is_unread_mount(place: Path) -> bool:
        return not any(each.is_relative_to(place) for each in selected) and _is_mount_point(place)

    try:
        return _locate(root, path, follows_link=follows_link, stops_at=is_unread_mount)
    except (_InDatabaseError, OSError):
        return root / path


def _locate(
    root: Path, path: str, *, follows_link: bool, stops_at: Callable[[Path], bool] = lambda _: False
) -> Path:
    """Resolve the links in a path as the host with this root directory would.

    Unlike ``Path.resolve``, this stops before it touches /etc/pve, by raising _InDatabaseError.

    Args:
        follows_link: whether to resolve the last component too.
        stops_at: whether a place must not be accessed. The rest of the path then stays as it is.
    """
    resolved = PurePosixPath()
    waiting = [*reversed(PurePosixPath(path).parts)]
    hops = 0
    while waiting:
        name = waiting.pop()
        if name.startswith("/"):
            resolved = PurePosixPath()
        elif name == "..":
            resolved = resolved.parent
        elif resolved / name in (_IN_DATABASE, _DAEMON_STATE):
            raise _InDatabaseError
        elif stops_at(root / resolved / name):
            return root.joinpath(resolved, name, *reversed(waiting))
        elif (waiting or follows_link) and (root / resolved / name).is_symlink():
            hops += 1
            if hops > _LINK_HOPS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            waiting += reversed((root / resolved / name).readlink().parts)
        else:
            resolved /= name
    return root / resolved


def _package_list(root: Path) -> bytes:
    """Return a line for each installed package: its name, its version, and "manual" or "auto"."""
    fields = "${db:Status-Status} ${Package} ${binary:Package} ${Version}\\n"
    listing = subprocess.run(
        ["dpkg-query", f"--admindir={root / 'var/lib/dpkg'}", "--show", f"--showformat={fields}"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=_DPKG_TIMEOUT_S,
        check=True,
    ).stdout
    automatic = set()
    with suppress(FileNotFoundError):
        states = (root / "var/lib/apt/extended_states").read_bytes()
        automatic = {*re.findall(rb"(?m)^Package: (\S+)\n(?:.+\n)*?Auto-Installed: 1$", states)}
    lines = []
    for line in listing.splitlines():
        status, package, name, version = line.split(b" ")
        if status not in (b"not-installed", b"config-files"):
            mark = b"auto" if package in automatic else b"manual"
            lines.append(b"%s %s %s\n" % (name, version, mark))
    return b"".join(lines)
