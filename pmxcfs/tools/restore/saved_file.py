"""Reads a saved copy of one file, such as storage.cfg.bak, as a backup.

It also completes the guests in such a copy, or in a folder of them, that ``qm config`` has printed.
"""

import codecs
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, host_name
from pmxcfs.core.pve.files import TABLE, Syntax, kind_of
from pmxcfs.core.pve.guests import guest_of, is_same_guest
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.core.pve.printed_config import completed, has_mask, is_printed
from pmxcfs.core.terminal.output import path_argument
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.offline.loose_files import GUEST_NAME
from pmxcfs.tools.paths import find_typed
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import Snapshot, is_restorable, places_of
from pmxcfs.tools.restore.observing import earlier_versions
from pmxcfs.tools.restore.proposals.installations import Source
from pmxcfs.tools.restore.proposals.selection import Selection
from pmxcfs.tools.system.mount import Mount

BYTES_MAX: Final = 1 << 20
"""No file in /etc/pve is larger."""

_SQL: Final = re.compile(rb"(?im)^(PRAGMA|BEGIN TRANSACTION|CREATE TABLE|INSERT INTO)\b")
_PVESH_OUTPUT: Final = (b"{", b"+--", "\N{BOX DRAWINGS LIGHT DOWN AND RIGHT}".encode())
_FIXED_PATHS: Final = [x.encode() for kind in TABLE for x in kind.paths.split() if "*" not in x]


def read_saved_file(place: Path) -> bytes | None:
    """Return the content of a text file; None for an archive, a database, a dump or a directory."""
    if MOUNTPOINT in place.absolute().parents:
        path = bytes(place.absolute().relative_to(MOUNTPOINT))
        if kind_of(path).module:
            return None  # it is the file to restore, and the backup was left out
        content = Mount(MOUNTPOINT).text(path)
    elif place.is_file():
        with place.open("rb") as file:
            content = file.read(BYTES_MAX + 1)
    else:
        return None
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise CommandError(f"{place} is in UTF-16, which Proxmox VE cannot read: save it as UTF-8")
    is_binary = re.search(rb"[\0-\x08\x0e-\x1f]", content)
    if not content.strip() or len(content) > BYTES_MAX or is_binary or _SQL.search(content):
        return None
    return content.removeprefix(codecs.BOM_UTF8)


def as_backup(
    place: Path, content: bytes, names: Sequence[str], present: Snapshot
) -> tuple[bytes, Snapshot]:
    """Return the path that a saved file is for, and the present files with it at that path."""
    known = {*present.files, *_FIXED_PATHS}
    words = {name.partition(":")[0] for name in names} or {_original_name(place)}
    paths = {_path_named(word, content, known) for word in words}
    path = paths.pop()
    if paths or not path or not is_restorable(path):
        raise CommandError(
            f"{place} is a single file, and not a backup of /etc/pve. Name the one file or guest "
            f"that it is a copy of: pmxcfs-ctl restore {path_argument(place)} WHAT"
        )
    if kind_of(path).syntax is Syntax.GUEST and content.lstrip().startswith(_PVESH_OUTPUT):
        raise CommandError(
            f"{place} is the output of pvesh, as JSON or as a table. A guest's file has one "
            "KEY: VALUE in each line"
        )
    content = _as_unix_text(path, content)
    return path, Snapshot({**present.files, path: content}, present.directories)


def with_guests_completed(source: Source, mount: Mount) -> Source:
    """Give each printed guest what ``qm config`` leaves out, from the guest's newest good file."""
    if not (source.is_single_file or source.is_file_copy):
        return source
    files = dict(source.snapshot.files)
    if source.is_loose:
        files = {path: _as_unix_text(path, text) for path, text in files.items()}
    source = replace(source, snapshot=source.snapshot._replace(files=files))
    printed = {vmid: path for vmid, path in places_of(files).items() if is_printed(files[path])}
    if not printed:
        return source
    present = Configuration(mount.snapshot().files)
    earlier = earlier_versions(printed)
    gaps = [*source.gaps]
    for vmid, path in printed.items():
        if files[path] != present.guest(vmid) or has_mask(files[path]):
            versions = (present.guest(vmid), *earlier.get(vmid, ()))
            own = (x for x in versions if is_same_guest(x, files[path]) is not False)
            newest = next((x for x in own if guest_of(x).disks and not has_mask(x)), versions[0])
            files[path], missing = completed(files[path], newest)
            if missing:
                gaps.append(Kind.IMPOSSIBLE.of(vmid, Reason.COPY_LACKS, missing))
    return replace(source, snapshot=source.snapshot._replace(files=files), gaps=gaps)


def gaps_in(source: Source, selection: Selection) -> list[Decision]:
    """Return what a backup lacks of the things that were asked for."""
    places = places_of(source.snapshot.files) if source.gaps and not selection.keys else {}
    asked = {vmid for vmid, path in places.items() if selection.covers(path)}
    return [x for x in source.gaps if x.subject in asked or selection.is_everything]


def _as_unix_text(path: bytes, content: bytes) -> bytes:
    """Remove what an editor on Windows adds. Proxmox VE reads a guest with carriage returns."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.OPAQUE:
        return content
    content = content.removeprefix(codecs.BOM_UTF8)
    return content if syntax is Syntax.GUEST else re.sub(rb"(?m)\r$", b"", content)


def _original_name(place: Path) -> str:
    """Return ``storage.cfg`` for ``storage.cfg.bak``, and the whole path of a copy in /etc/pve."""
    guest = GUEST_NAME.fullmatch(os.fsencode(place.name))
    if guest and MOUNTPOINT not in place.absolute().parents:
        return guest[1].decode()
    found = re.match(r".+?\.(cfg|conf|fw|cron)(?![a-z])", place.name)
    if found and MOUNTPOINT in place.absolute().parents:
        return str(place.absolute().with_name(found[0]))
    return found[0] if found else ""


def _path_named(word: str, content: bytes, known: set[bytes]) -> bytes:
    if found := find_typed(word, known, MOUNTPOINT):
        return found[0] if len(found) == 1 and found[0] in known else b""
    typed = os.fsencode(word.removeprefix(f"{MOUNTPOINT}/"))
    vmid = re.fullmatch(rb"(?:(?:local/)?(?:lxc|qemu-server)/)?(\d{1,9})(?:\.conf)?", typed)
    if vmid is None:
        is_lost_guest = (guest := parse_guest_path(typed)) and guest.vmid not in places_of(
            dict.fromkeys(known, b"")
        )
        return typed if is_lost_guest or (kind_of(typed).module and not guest) else b""
    directory = b"lxc" if re.search(rb"(?m)^(rootfs|hostname):", content) else b"qemu-server"
    return b"nodes/%b/%b/%b.conf" % (host_name().encode(), directory, vmid[1])
