"""Stores host files in a backup's tar archive, reads them back, and extracts them.

An archive is untrusted input. Its names are validated, and extraction never follows a link.

Source: docs/protocol/backups.md, "Host files".
"""

import grp
import gzip
import io
import json
import os
import pwd
import tarfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO, Any, Final

from pmxcfs.errors import StorageError
from pmxcfs.tools.database.archives import FILE_BYTES_MAX, MIB
from pmxcfs.tools.database.backups import may_be_taken_for_backup
from pmxcfs.tools.database.catalog import DATABASE, MANIFEST, UNREADABLE
from pmxcfs.tools.database.host_files import (
    IDENTITY_PATHS,
    PATHS_MAX,
    TOTAL_BYTES_MAX,
    FileType,
    HostFile,
    HostFiles,
    Reason,
    Selection,
    Skipped,
)
from pmxcfs.tools.database.import_extract import prepare_directory
from pmxcfs.tools.output import printable

NESTED: Final = "var/cache/pmxcfs-backup/more-host-files.tar.gz"
"""An inner archive for the host files that a restore could take for a second backup or key.

No release unpacks archives below var/cache while it searches for a database.
"""

_SKIPPED_RECORDED_MAX: Final = 100
_READ_BYTES_MAX: Final = 2 * TOTAL_BYTES_MAX + 16 * MIB  # nested files count twice
_TAR_TYPES: Final = {
    FileType.FILE: tarfile.REGTYPE,
    FileType.DIRECTORY: tarfile.DIRTYPE,
    FileType.LINK: tarfile.SYMTYPE,
}


def manifest_entry(found: HostFiles) -> dict[str, object]:
    """Return what an archive's manifest records about its host files."""
    return {
        "defaults": found.selection.defaults,
        "included": found.selection.included,
        "excluded": found.selection.excluded,
        "skipped": [
            [each.path, each.reason, each.detail] for each in found.skipped[:_SKIPPED_RECORDED_MAX]
        ],
    }


def as_members(files: Mapping[str, HostFile]) -> dict[str, HostFile]:
    """Return the members of the outer archive that hold these files."""
    members, nested = {}, {}
    for path, file in files.items():
        content = file.content if file.type is FileType.FILE else b""
        if path in (MANIFEST, NESTED) or may_be_taken_for_backup(os.fsencode(path), content):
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


def read_tar(source: IO[bytes]) -> dict[str, HostFile]:
    """Return the members of an archive that ``write_tar`` wrote, or raise one of ``UNREADABLE``."""
    members: dict[str, HostFile] = {}
    types = {tar_type: kind for kind, tar_type in _TAR_TYPES.items()}
    left_bytes = _READ_BYTES_MAX + FILE_BYTES_MAX  # the latter is for the database
    with gzip.GzipFile(fileobj=source) as packed, tarfile.TarFile(fileobj=packed) as tar:
        for count, header in enumerate(tar):
            left_bytes -= header.size
            if left_bytes < 0 or count > 2 * PATHS_MAX:
                raise ValueError("it has more files or bytes than pmxcfs-ctl backup saves")
            if header.type not in types or not is_plain_path(header.name):
                raise ValueError(f"'{printable(os.fsencode(header.name))}' is not a valid member")
            file = tar.extractfile(header) if header.isreg() else None
            members[header.name] = HostFile(
                types[header.type],
                file.read() if file else os.fsencode(header.linkname),
                header.mode & 0o7777,
                int(header.mtime),
                *(header.uid, header.gid, header.uname, header.gname),
            )
        packed.read(MIB)  # gzip verifies its checksum at the end
    return members


def is_plain_path(path: str) -> bool:
    """Whether a path is relative, and stays below the directory where it starts."""
    return "\0" not in path and not {"", ".", ".."} & {*path.split("/")}


def read_host_files(archive: Path) -> HostFiles:
    """Return the host files in an archive of ``pmxcfs-ctl backup``, or raise StorageError."""
    try:
        with archive.open("rb") as file:
            if not _begins_with_manifest(file):
                raise StorageError(
                    f"{archive} was not made by pmxcfs-ctl backup, so --host-files cannot read it. "
                    "For other archives, use tar"
                )
            file.seek(0)
            files = read_tar(file)
        manifest = dict(json.loads(files.pop(MANIFEST).content))
        files.pop(DATABASE, None)
        if nested := files.pop(NESTED, None):
            files |= read_tar(io.BytesIO(nested.content))
        return _described(dict(sorted(files.items())), manifest.get("host_files"))
    except (*UNREADABLE, LookupError, OverflowError) as error:
        reason = getattr(error, "strerror", None) or error
        raise StorageError(f"cannot read {archive}: {reason}") from error


def _begins_with_manifest(file: IO[bytes]) -> bool:
    with suppress(tarfile.ReadError), tarfile.open(fileobj=file, mode="r:gz") as tar:
        return (first := tar.next()) is not None and first.name == MANIFEST
    return False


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
        for path, file in files.items():
            is_directory = file.type is FileType.DIRECTORY
            directory = PurePosixPath(path) if is_directory else PurePosixPath(path).parent
            (target / directory).mkdir(parents=True, exist_ok=True)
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
