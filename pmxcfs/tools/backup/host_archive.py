"""Stores host files in a backup's tar archive, reads them back, and extracts them.

An archive is untrusted input. Its names are validated, and extraction never follows a link.

Source: docs/backup-rules.md, "Host files".
"""

import grp
import io
import json
import os
import pwd
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from pmxcfs.core.errors import StorageError
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.backup.host_files import (
    IDENTITY_PATHS,
    PATHS_MAX,
    TOTAL_BYTES_MAX,
    FileType,
    HostFile,
    HostFiles,
    Reason,
    Selection,
    Skipped,
    is_below,
)
from pmxcfs.tools.offline.archive_reader import MIB, Kind, Member
from pmxcfs.tools.offline.candidates import may_be_taken_for_backup
from pmxcfs.tools.offline.catalog import (
    DATABASE,
    MANIFEST,
    MANIFEST_BYTES_MAX,
    NESTED,
    UNREADABLE,
    VOLUMES,
    manifest_of,
    members_of,
)
from pmxcfs.tools.offline.import_extract import prepare_directory

_OWN_MEMBERS: Final = (MANIFEST, DATABASE, VOLUMES)
_SKIPPED_RECORDED_BYTES_MAX: Final = MANIFEST_BYTES_MAX // 2
_READ_BYTES_MAX: Final = TOTAL_BYTES_MAX + 16 * MIB  # with the list of packages
_OWNER_CHARS_MAX: Final = 256  # Linux has no longer names, but a header can have one of 1 MiB
_TYPES: Final = {
    Kind.FILE: FileType.FILE,
    Kind.DIRECTORY: FileType.DIRECTORY,
    Kind.SYMBOLIC_LINK: FileType.LINK,
}
_TAR_TYPES: Final = {
    FileType.FILE: tarfile.REGTYPE,
    FileType.DIRECTORY: tarfile.DIRTYPE,
    FileType.LINK: tarfile.SYMTYPE,
}


def manifest_entry(found: HostFiles) -> dict[str, object]:
    """Return what an archive's manifest records about its host files."""
    skipped = []
    size_bytes = 0
    for each in found.skipped:
        record = [each.path, each.reason, each.detail]
        size_bytes += len(json.dumps(record))
        if size_bytes > _SKIPPED_RECORDED_BYTES_MAX:
            break
        skipped.append(record)
    return {
        "defaults": found.selection.defaults,
        "included": found.selection.included,
        "excluded": found.selection.excluded,
        "skipped": skipped,
        "unrecorded": len(found.skipped) - len(skipped),
    }


def as_members(files: Mapping[str, HostFile]) -> dict[str, HostFile]:
    """Return the members of the outer archive that hold these files."""
    members, nested = {}, {}
    for path, file in files.items():
        content = file.content if file.type is FileType.FILE else b""
        is_reserved = path in _OWN_MEMBERS or is_below(path, NESTED)
        if is_reserved or may_be_taken_for_backup(os.fsencode(path), content):
            nested[path] = file
        else:
            members[path] = file
    if nested:
        buffer = io.BytesIO()
        write_tar(buffer, nested)
        members[NESTED] = HostFile(FileType.FILE, buffer.getvalue(), 0o600)
    return members


def write_tar(target: IO[bytes], members: Mapping[str, HostFile]) -> None:
    """Write a tar archive with gzip compression."""
    with tarfile.open("", "w:gz", target, compresslevel=6) as tar:
        for path, file in members.items():
            header = tarfile.TarInfo(path)
            header.type, header.mode, header.mtime = _TAR_TYPES[file.type], file.mode, file.mtime_s
            header.uid, header.gid = file.uid, file.gid
            header.uname, header.gname = file.user, file.group
            if file.type is FileType.LINK:
                header.linkname = os.fsdecode(file.content)
            else:
                header.size = len(file.content)
            tar.addfile(header, io.BytesIO(file.content))


def has_content(archive: Path, own: Mapping[str, HostFile], files: Mapping[str, HostFile]) -> bool:
    """Whether an archive is intact, and has exactly these members of its own and host files."""
    with suppress(*UNREADABLE):
        found = {
            os.fsdecode(member.path): b"".join(member.content.chunks())
            for member in members_of(archive)
            if member.content is not None and os.fsdecode(member.path) in _OWN_MEMBERS
        }
        expected = {path: file.content for path, file in own.items()}
        return found == expected and dict(_host_files_in(archive)) == files
    return False


def _host_files_in(archive: Path) -> Iterator[tuple[str, HostFile]]:
    """Yield the host files with their paths, or raise one of ``UNREADABLE``."""
    left_bytes = _READ_BYTES_MAX
    members = (each for each in members_of(archive) if os.fsdecode(each.path) not in _OWN_MEMBERS)
    for count, member in enumerate(members):
        left_bytes -= len(member.target) + (member.header.size if member.header else 0)
        if left_bytes < 0 or count > PATHS_MAX:
            raise ValueError(
                f"its host files exceed the limit of {TOTAL_BYTES_MAX // MIB} MiB or {PATHS_MAX} "
                "paths"
            )
        content = member.content.read(_READ_BYTES_MAX) if member.content else member.target
        path = os.fsdecode(member.path).removeprefix(f"{NESTED}/")
        yield path, _host_file(member, path, content)


def _host_file(member: Member, path: str, content: bytes) -> HostFile:
    header = member.header
    if header is None or member.kind not in _TYPES or not is_plain_path(path):
        raise ValueError(f"'{printable(member.path)}' is not a valid member")
    return HostFile(
        _TYPES[member.kind],
        content,
        header.mode & 0o7777,
        int(header.mtime),
        *(header.uid, header.gid, header.uname[:_OWNER_CHARS_MAX], header.gname[:_OWNER_CHARS_MAX]),
    )


def is_plain_path(path: str) -> bool:
    """Whether a path is relative, and stays below the directory where it starts."""
    return "\0" not in path and not {"", ".", ".."} & {*path.split("/")}


def read_host_files(archive: Path) -> HostFiles:
    """Return the host files in an archive of ``pmxcfs-ctl backup``, or raise StorageError."""
    try:
        manifest = manifest_of(archive) if archive.is_file() or not archive.exists() else None
        if manifest is not None:
            files = dict(_host_files_in(archive))
            return _described(dict(sorted(files.items())), manifest.get("host_files"))
    except UNREADABLE as error:
        reason = getattr(error, "strerror", None) or error
        raise StorageError(f"cannot read {archive}: {reason}") from error
    raise StorageError(
        f"{archive} was not made by pmxcfs-ctl backup, so --host-files cannot read it. For other "
        "archives, use tar"
    )


def _described(files: dict[str, HostFile], entry: dict[str, Any] | None) -> HostFiles:
    if entry is None:  # of 0.7.0 or earlier
        return HostFiles(Selection(IDENTITY_PATHS), files)
    lists = [[*map(str, entry[key])] for key in ("defaults", "included", "excluded")]
    if not all(is_plain_path(path) for paths in lists for path in paths):
        raise ValueError("its manifest has an invalid path")
    skipped = [
        Skipped(str(path), Reason(why), str(detail)) for path, why, detail in entry["skipped"]
    ]
    return HostFiles(Selection(*lists), files, skipped)


def extract(files: Mapping[str, HostFile], target: Path) -> None:
    """Write files below an empty directory, with their modes, times and, for root, their owners.

    Raises:
        StorageError: writing fails, or the directory is not empty and private.
    """
    try:
        prepare_directory(target, must_be_empty=True)
        target.chmod(0o700)  # on its host, a private parent such as /root may protect a file
        # All directories exist before the first link does, so no path can lead through a link.
        for directory in _directories_of(files):
            (target / directory).mkdir(0o755)
        for path, file in files.items():
            if file.type is FileType.LINK:
                (target / path).symlink_to(os.fsdecode(file.content))
            elif file.type is FileType.FILE:
                flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
                with os.fdopen(os.open(target / path, flags, 0o600), "wb") as written:
                    written.write(file.content)
        # A directory comes after its content, since its new owner could then replace that.
        for path in sorted(files, reverse=True):
            _set_attributes(target / path, files[path])
    except OSError as error:
        raise StorageError(f"cannot write {error.filename}: {error.strerror}") from error
    except (OverflowError, ValueError) as error:
        raise StorageError(f"the archive has an invalid owner, time or link: {error}") from error


def _directories_of(files: Mapping[str, HostFile]) -> list[str]:
    """Return the directories that these files are or need, each after its parent."""
    directories = set()
    for path, file in files.items():
        directory = path if file.type is FileType.DIRECTORY else path.rpartition("/")[0]
        while directory and directory not in directories:
            directories.add(directory)
            directory = directory.rpartition("/")[0]
        if len(directories) > 2 * PATHS_MAX:
            raise StorageError(f"the archive has more than {2 * PATHS_MAX} directories")
    return sorted(directories)


def _set_attributes(path: Path, file: HostFile) -> None:
    if file.type is not FileType.LINK:
        path.chmod(file.mode & 0o1777)  # never set-user-ID or set-group-ID
    if file.mtime_s:
        os.utime(path, (file.mtime_s, file.mtime_s), follow_symlinks=False)
    if os.geteuid() == 0:
        uid, gid = file.uid, file.gid  # as in tar, a name that this host knows takes precedence
        with suppress(KeyError):
            uid = pwd.getpwnam(file.user).pw_uid
        with suppress(KeyError):
            gid = grp.getgrnam(file.group).gr_gid
        os.chown(path, uid, gid, follow_symlinks=False)
