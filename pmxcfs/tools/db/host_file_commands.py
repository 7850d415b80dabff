"""What ``dump``, ``diff`` and ``extract`` of ``pmxcfs-db`` do with ``--host-files``."""

import base64
import json
import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import MOUNTPOINT
from pmxcfs.core.terminal.output import format_time, notes, out, path_argument, plural, printable
from pmxcfs.tools.backup import host_archive
from pmxcfs.tools.backup.host_files import (
    PACKAGES,
    FileType,
    HostFile,
    HostFiles,
    Reason,
    Skipped,
    collect,
    is_below,
    is_below_any,
)
from pmxcfs.tools.diff import difference, print_diff, unified

_FORMATS = {
    FileType.FILE: stat.S_IFREG,
    FileType.DIRECTORY: stat.S_IFDIR,
    FileType.LINK: stat.S_IFLNK,
}
_SIGNS = {"added": "+", "removed": "-", "content": "M", "metadata": "m", "unknown": "?"}
_DIFF_BYTES_MAX = 1024 * 1024


@dataclass(frozen=True, slots=True)
class _Difference:
    """How a path differs. ``manner`` is a key of ``_SIGNS``."""

    path: str
    manner: str
    before: HostFile | None = None
    after: HostFile | None = None
    explanation: str = ""


def dump(archive: Path, *, as_json: bool, with_content: bool) -> None:
    """List the host files of an archive."""
    found = host_archive.read_host_files(archive)
    if as_json:
        values = [_json(*each, with_content=with_content) for each in found.files.items()]
        out.print(json.dumps(values))
    else:
        for path, file in found.files.items():
            time = format_time(file.mtime_s) if file.mtime_s else ""
            target = f" -> {printable(file.content)}" if file.type is FileType.LINK else ""
            size = len(file.content)
            out.print(f"{_access(file):26} {size:>8}  {time:19}  {_shown(path)}{target}")
    _warn_of_skipped(found, [])


def extract(archive: Path, directory: Path, typed: str) -> None:
    """Write all host files of an archive, or those at one path, below a directory."""
    found = host_archive.read_host_files(archive)
    scopes = _scopes([typed] if typed else [], [found], archive)
    files = {path: file for path, file in found.files.items() if _is_in(path, scopes)}
    host_archive.extract(files, directory)
    _warn_of_skipped(found, scopes)
    count = sum(file.type is not FileType.DIRECTORY for file in files.values())
    out.print(f"{plural(count, 'file')} in {directory}")


def diff(
    sides: tuple[Path, Path],
    typed: Sequence[str],
    *,
    as_json: bool,
    only_content: bool,
    is_brief: bool,
) -> bool:
    """Compare an archive with another, or with a host's root directory; return if they differ."""
    archives = {side: host_archive.read_host_files(side) for side in sides if not side.is_dir()}
    if not archives:
        raise StorageError("specify at least one archive: pmxcfs-db diff --host-files ARCHIVE /")
    archive, stored = next(iter(archives.items()))
    before, after = (archives.get(side) or _read_host(side, stored) for side in sides)
    scopes = _scopes(typed, [before, after], archive)
    differences = [
        each
        for each in _compare(before, after)
        if _is_in(each.path, scopes) and not (only_content and each.manner == "metadata")
    ]
    if as_json:
        out.print(json.dumps([_difference_json(each) for each in differences]))
        return bool(differences)
    for each in differences:
        explanation = f"  ({printable(os.fsencode(each.explanation))})" if each.explanation else ""
        out.print(f"{_SIGNS[each.manner]} {_shown(each.path)}{explanation}")
        if each.manner == "content" and each.before and each.after and not is_brief:
            _show_content(each.path, each.before, each.after)
    if differences and all(each.manner == "unknown" for each in differences):
        notes.print(
            f"no difference was found, but {plural(len(differences), 'path')} could not be "
            "compared, so the exit status is 1"
        )
    return bool(differences)


def _read_host(root: Path, stored: HostFiles) -> HostFiles:
    if not (root / "etc").is_dir():
        raise StorageError(f"{root} is not the root directory of a host. For this host, pass /")
    found = collect(root.resolve(), stored.selection)
    if PACKAGES not in stored.files:  # as in the archives of earlier releases
        found.files.pop(PACKAGES, None)
    return found


def _compare(before: HostFiles, after: HostFiles) -> list[_Difference]:
    unread = {
        each.path: each.explanation
        for each in (*before.skipped, *after.skipped)
        if each.reason not in (Reason.MISSING, Reason.LINK, Reason.DATABASE, Reason.SPECIAL)
    }
    differences = [_Difference(path, "unknown", explanation=why) for path, why in unread.items()]
    special = {
        each.path: f"on one side, {each.explanation}"
        for each in (*before.skipped, *after.skipped)
        if each.reason is Reason.SPECIAL
    }
    for path in before.files.keys() | after.files.keys():
        old, new = before.files.get(path), after.files.get(path)
        if old and new:
            if (old.type, old.content) != (new.type, new.content):
                differences.append(_Difference(path, "content", old, new))
            elif _access(old) != _access(new):
                change = f"{_access(old)} -> {_access(new)}"
                differences.append(_Difference(path, "metadata", old, new, change))
        elif path in special:
            differences.append(_Difference(path, "content", old, new, special[path]))
        elif (only := old or new) and only.type is not FileType.DIRECTORY:
            is_known = not is_below_any(path, unread)
            if is_known:
                differences.append(_Difference(path, "added" if new else "removed", old, new))
    return sorted(differences, key=lambda each: each.path)


def _show_content(path: str, before: HostFile, after: HostFile) -> None:
    sides = (before, after)
    if any(side.type is not FileType.FILE for side in sides):
        out.print(f"  {_summary(before)} -> {_summary(after)}")
    elif any(b"\0" in side.content or len(side.content) > _DIFF_BYTES_MAX for side in sides):
        out.print(f"  binary or large file: {len(before.content)} -> {len(after.content)} bytes")
    else:
        is_private = not all(side.mode & stat.S_IROTH for side in sides)
        name = os.fsencode(f"/{path}")
        print_diff(
            difference(name, before.content, after.content, unified(), is_private=is_private)
        )


def _summary(file: HostFile) -> str:
    return f"link to {printable(file.content)}" if file.type is FileType.LINK else file.type


def _scopes(typed: Iterable[str], sides: Sequence[HostFiles], archive: Path) -> list[str]:
    """Return the relative paths that the arguments mean; raise StorageError if one is absent."""
    scopes = [os.path.normpath(f"/{each}").lstrip("/") for each in typed]
    if "" in scopes:
        return []
    for scope in scopes:
        if is_below(scope, str(MOUNTPOINT.relative_to("/"))):
            raise StorageError(f"for the files of {MOUNTPOINT}, omit --host-files")
        if any(is_below(path, scope) for side in sides for path in side.files):
            continue
        for each in (each for side in sides for each in side.skipped):
            if is_below(scope, each.path):
                raise StorageError(_sentence(each))
        raise StorageError(
            f"there is no {_shown(scope)} among the host files. To list them, run pmxcfs-db dump "
            f"--host-files {path_argument(archive)}"
        )
    return scopes


def _is_in(path: str, scopes: Sequence[str]) -> bool:
    return not scopes or any(is_below(path, scope) for scope in scopes)


def _warn_of_skipped(found: HostFiles, scopes: Sequence[str]) -> None:
    for each in found.skipped:
        if _is_in(each.path, scopes):
            notes.print(f"warning: {_sentence(each)}")


def _sentence(skipped: Skipped) -> str:
    return f"{_shown(skipped.path)} {printable(os.fsencode(skipped.predicate))}"


def _shown(path: str) -> str:
    return printable(os.fsencode(path if path == PACKAGES else f"/{path}"))


def _access(file: HostFile) -> str:
    """Return a file's mode and owner as ``ls -l`` shows them."""
    user = file.user or ("root" if file.uid == 0 else file.uid)
    group = file.group or ("root" if file.gid == 0 else file.gid)
    mode = stat.filemode(_FORMATS[file.type] | file.mode)
    return printable(os.fsencode(f"{mode} {user}:{group}"))


def _names(path: str) -> Mapping[str, object]:
    return {"path": printable(os.fsencode(path)), "path_hex": os.fsencode(path).hex()}


def _difference_json(each: _Difference) -> dict[str, object]:
    return {**_names(each.path), "manner": each.manner}


def _json(path: str, file: HostFile, *, with_content: bool) -> dict[str, object]:
    value = {
        **_names(path),
        "type": file.type,
        "mode": file.mode,
        "uid": file.uid,
        "gid": file.gid,
        "mtime": file.mtime_s,
        "size": len(file.content),
    }
    if file.type is FileType.LINK:
        value["target"] = printable(file.content)
    elif with_content and file.type is FileType.FILE:
        value["content_base64"] = base64.b64encode(file.content).decode()
    return value
