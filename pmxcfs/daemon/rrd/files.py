"""Maps metrics to RRD files, defines their columns, and creates and updates the files.

Different Proxmox VE releases publish different numbers of columns. The files have the columns of
the installed release: missing ones are padded, and extra ones dropped. Keys become file names, and
values are passed to librrd, so anything that is not clearly valid is rejected.

Every new key creates a file of 1 to 1.5 MB on every node, which is never removed. New files leave
some space free, so that they cannot fill the disk of the database.

librrd loads cairo and pango, which take 6 MiB. With rrdcached it is only needed for new files, so
it is imported on demand.

Source: docs/formats.md, "RRD files".
"""

import atexit
import functools
import math
import os
import re
import stat
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.rrd.librrd import Librrd, LibrrdError

log = get_logger("status")

STEP_S = 60
HEARTBEAT_S = 120

FUTURE_S_MAX = 24 * 3600
"""How far in the future a sample may be dated, as an RRD file then rejects all earlier samples."""

_CONSOLIDATIONS = ("AVERAGE", "MAX")
_STEPS_AND_ROWS = ((1, 1440), (30, 1440), (360, 1440), (10080, 570))
_STEPS_AND_ROWS_OF_8 = ((1, 70), (30, 70), (180, 70), (720, 70), (10080, 70))
_UNKNOWN = "U"
_NOW = "N"

_NAME = r"[A-Za-z0-9_][A-Za-z0-9._:@+-]{0,200}"
"""Matches a valid name of a node, guest or storage, which becomes the name of a file."""

_TIME = re.compile(r"[0-9]{1,12}(\.[0-9]{1,9})?")
_NUMBER = re.compile(r"[-+]?([0-9]{1,40}\.?[0-9]{0,40}|\.[0-9]{1,40})([eE][-+]?[0-9]{1,3})?")
_INTEGER = re.compile(r"-?[0-9]{1,20}")
_USUAL_INTEGER = r"(?:-?[0-9]{1,20}+|U)"
_USUAL_NUMBER = r"(?:-?[0-9]{1,40}+(?:\.[0-9]{1,40}+)?+|U)"
_NO_NUMBER = re.compile(r"[-+]?(nan|inf|infinity)", re.IGNORECASE)

FREE_BYTES_MIN = 64 * 1024 * 1024
"""The free space to leave on the disk, which may hold the database too."""

_HEADER = struct.Struct("@4s5sdL")
"""The header of an RRD file in native layout: magic, version, float cookie, and column count."""

_MAGIC = b"RRD\0"


class NoRoomError(Exception):
    """No more RRD files can be created: the disk is nearly full."""


class DirectoryMissingError(Exception):
    """The directory for RRD files does not exist."""


class FileRefusedError(Exception):
    """An RRD file cannot be created or updated; the message says why."""


class TooOldError(FileRefusedError):
    """The RRD file already has a sample with the same or a later timestamp."""


@value(frozen=True, slots=True)
class Schema:
    """The layout of one kind of RRD file: its data sources and round-robin archives.

    Attributes:
        folder: the subdirectory for such files, below the RRD base directory.
        columns: the names of the data sources, in order.
        counters: the columns for which the rate of change is stored instead of the value.
        names: the number of names in a file's path below ``folder``: 1 for a node or guest, and 2
            for a storage (node name and storage name).
        steps_and_rows: the resolution and the length of each archive.
    """

    folder: str
    columns: tuple[str, ...]
    counters: frozenset[str]
    names: int = 1
    steps_and_rows: tuple[tuple[int, int], ...] = _STEPS_AND_ROWS

    def definition(self) -> list[str]:
        """Return the data sources and archives, as ``rrdtool create`` takes them."""
        sources = [
            f"DS:{name}:{'DERIVE' if name in self.counters else 'GAUGE'}:{HEARTBEAT_S}:0:U"
            for name in self.columns
        ]
        archives = [
            f"RRA:{kind}:0.5:{steps}:{rows}"
            for kind in _CONSOLIDATIONS
            for steps, rows in self.steps_and_rows
        ]
        return sources + archives


def _words(text: str) -> tuple[str, ...]:
    return tuple(text.split())


NODE = Schema(
    "pve-node-9.0",
    _words(
        "loadavg maxcpu cpu iowait memtotal memused swaptotal swapused roottotal rootused netin "
        "netout memavailable arcsize pressurecpusome pressureiosome pressureiofull "
        "pressurememorysome pressurememoryfull"
    ),
    frozenset({"netin", "netout"}),
)
GUEST = Schema(
    "pve-vm-9.0",
    _words(
        "maxcpu cpu maxmem mem maxdisk disk netin netout diskread diskwrite memhost "
        "pressurecpusome pressurecpufull pressureiosome pressureiofull pressurememorysome "
        "pressurememoryfull"
    ),
    frozenset({"netin", "netout", "diskread", "diskwrite"}),
)
STORAGE = Schema("pve-storage-9.0", ("total", "used"), frozenset(), names=2)

SCHEMAS_OF_8 = {
    new.folder: Schema(folder, new.columns[:count], new.counters, new.names, _STEPS_AND_ROWS_OF_8)
    for new, folder, count in (
        (NODE, "pve2-node", 12),
        (GUEST, "pve2-vm", 10),
        (STORAGE, "pve2-storage", 2),
    )
}
"""The files that Proxmox VE 8 reads, by the folder that replaces them in Proxmox VE 9."""


@value(frozen=True, slots=True)
class _ValueFormat:
    """The layout of the colon-separated metrics samples whose keys have a given prefix.

    Attributes:
        prefix: the beginning of the keys, such as ``pve-vm-9.0/``, or ``pve-vm-`` to match any
            other version.
        live: the number of fields before the timestamp. They only describe the current state, such
            as the uptime, and are not written to the RRD file.
        columns: the number of fields after the timestamp.
        may_have_more: whether this is an unknown version, which may have extra columns.
    """

    prefix: str
    schema: Schema
    live: int
    columns: int
    may_have_more: bool = False


_FORMATS = (
    _ValueFormat("pve2-node/", NODE, 2, 12),
    _ValueFormat("pve-node-9.0/", NODE, 2, 19),
    _ValueFormat("pve-node-", NODE, 2, 19, may_have_more=True),
    _ValueFormat("pve2.3-vm/", GUEST, 4, 10),
    _ValueFormat("pve-vm-9.0/", GUEST, 4, 17),
    _ValueFormat("pve-vm-", GUEST, 4, 17, may_have_more=True),
    _ValueFormat("pve2-storage/", STORAGE, 0, 2),
    _ValueFormat("pve-storage-9.0/", STORAGE, 0, 2),
    _ValueFormat("pve-storage-", STORAGE, 0, 2, may_have_more=True),
)
"""The known layouts. The first one whose prefix matches a key is used."""


@value(slots=True, unsafe_hash=True)
class ArchiveUpdate:
    """One sample of metrics, and the RRD file to write it to.

    Attributes:
        file: its path relative to the RRD base directory, such as ``pve-vm-9.0/100``.
        schema: the layout of the file, in case it has to be created.
        text: ``time:value:value...``, as ``rrdtool update`` takes it.
    """

    file: Final[str]
    schema: Final[Schema]
    text: Final[str]

    def __init__(self, file: str, schema: Schema, text: str) -> None:
        self.file = file
        self.schema = schema
        self.text = text


def archive_update(key: bytes, text: bytes, now_s: int) -> ArchiveUpdate:
    """Convert a node's published metrics to an update of an RRD file.

    ``key`` must be passed without its ``rrd/`` prefix, and ``text`` without its final NUL.

    Raises:
        ProtocolError: the key does not map to an RRD file, or the fields do not match its schema.
    """
    kind, _, names = _ascii(key).partition("/")
    form, valid_names, usual_values = _format_of(kind)
    if not valid_names.fullmatch(names):
        raise ProtocolError("the metrics key is not a valid file name")
    *live, written = text.split(b":", form.live)
    stamp, _, values = _ascii(written if len(live) == form.live else b"").partition(":")
    if not usual_values.fullmatch(values):
        values = ":".join(_check_values(form, values.split(":")))
    padding = f":{_UNKNOWN}" * (len(form.schema.columns) - form.columns)
    fields = f"{_check_time(stamp, now_s)}:{values}{padding}"
    return ArchiveUpdate(f"{form.schema.folder}/{names}", form.schema, fields)


def for_release_8(update: ArchiveUpdate) -> ArchiveUpdate:
    """Return the same sample for the file that Proxmox VE 8 reads, which has fewer columns."""
    schema = SCHEMAS_OF_8[update.schema.folder]
    text = ":".join(update.text.split(":")[: 1 + len(schema.columns)])
    return ArchiveUpdate(f"{schema.folder}/{update.file.partition('/')[2]}", schema, text)


class RrdFiles:
    """Creates and validates the RRD files below a base directory, which must already exist.

    All methods block on disk I/O. The base directory's own path may contain symbolic links, but
    links that lead out of it are refused. The daemon's umask determines the modes of new files and
    directories.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._prefix = f"{directory}/"
        self._checked: dict[str, tuple[str, int]] = {}
        self._real_folders: dict[str, str] = {}
        # Otherwise librrd would contact rrdcached itself, without a timeout.
        os.environ.pop("RRDCACHED_ADDRESS", None)

    def prepare(self, update: ArchiveUpdate, now_s: int) -> str:
        """Return the path of the RRD file for a sample, and create the file if it is missing.

        An existing file's header and column count are checked on first use, and again if the file
        has been replaced.

        Raises:
            DirectoryMissingError: the RRD base directory does not exist.
            NoRoomError: the disk is nearly full.
            FileRefusedError: the file cannot be created, or is not a matching RRD file.
        """
        # Use the configured path, not the resolved one: an operator can move the whole directory.
        try:
            found = os.stat(self._prefix + update.file)  # noqa: PTH116  # twice as fast
        except OSError:
            return self._check(update, now_s)
        identity = hash((found.st_dev, found.st_ino, found.st_size))  # columns change the size
        path, known = self._checked.get(update.file, (None, None))
        if path is None or identity != known:
            path = self._check_usual(update, found) or self._check(update, now_s)
            self._checked[update.file] = path, identity
        return path

    def _check_usual(self, update: ArchiveUpdate, found: os.stat_result) -> str | None:
        """Return the real path of a sound file in a folder that is already checked; else None.

        This is much faster than ``_check``, and after a start every guest's file is checked.
        """
        folder, _, name = update.file.rpartition("/")
        if folder in self._real_folders and stat.S_ISREG(found.st_mode):
            path = f"{self._real_folders[folder]}/{name}"
            with suppress(OSError):
                if os.path.samestat(os.lstat(path), found) and _check_header(path, update):
                    return path
        return None

    def _check(self, update: ArchiveUpdate, now_s: int) -> str:
        """Create a sample's RRD file, or check the existing file's header; return its real path.

        Raise DirectoryMissingError, NoRoomError or FileRefusedError if the file cannot be used.
        """
        if not self._directory.is_dir():
            raise DirectoryMissingError(str(self._directory))
        base = self._directory.resolve()
        path = (base / update.file).resolve()
        if not path.is_relative_to(base):
            raise FileRefusedError(f"a symbolic link points outside of {base}")
        try:
            if not path.exists():
                self._require_room()
                path.parent.mkdir(parents=True, exist_ok=True)
                _create(path, update, now_s)
            elif not path.is_file():
                raise FileRefusedError("the path is not a regular file")
            elif not _check_header(str(path), update):
                self._require_room()
                kept = path.replace(f"{path}.damaged")
                log.warning("replacing a damaged RRD file with a new one", path=path, kept=kept)
                _create(path, update, now_s)
        except OSError as error:
            raise FileRefusedError(str(error)) from error
        self._real_folders[update.file.rpartition("/")[0]] = str(path.parent)
        return str(path)

    def rewind(self, path: str, last_s: int) -> Path:
        """Rebuild an RRD file without its samples after ``last_s``; return the old file's new path.

        Raise NoRoomError or FileRefusedError, and leave the file as it is, if that fails.
        """
        new, kept = Path(f"{path}.new"), Path(f"{path}.ahead")
        try:
            self._require_room()
            sources = ("--template", path, "--source", path)
            call_librrd("create", str(new), "--start", str(last_s), "--step", str(STEP_S), *sources)
            kept.unlink(missing_ok=True)
            kept.hardlink_to(path)
            new.replace(path)
        except OSError as error:
            raise FileRefusedError(str(error)) from error
        return kept

    def _require_room(self) -> None:
        """Raise NoRoomError if the disk is too full for another file."""
        disk = os.statvfs(self._directory)
        if disk.f_bavail * disk.f_frsize < FREE_BYTES_MIN:
            raise NoRoomError(f"less than {FREE_BYTES_MIN >> 20} MiB of disk space is free")


def refusal(sentence: str) -> FileRefusedError:
    """Convert an error message of librrd or rrdcached to an exception."""
    is_too_old = "illegal attempt to update using time" in sentence
    return TooOldError(sentence) if is_too_old else FileRefusedError(sentence)


def times_of(error: TooOldError) -> tuple[int, int]:
    """Return the time of a refused sample, and that of its file's last one; zeros if unknown."""
    times = re.search(r"using time (\d+)\S* when last update time is (\d+)", str(error))
    return (0, 0) if times is None else (int(times[1]), int(times[2]))


@functools.lru_cache
def _format_of(kind: str) -> tuple[_ValueFormat, re.Pattern[str], re.Pattern[str]]:
    """Return the format for a key's first component, and patterns for its names and its values.

    Values that match need no further checks.
    """
    form = next((form for form in _FORMATS if f"{kind}/".startswith(form.prefix)), None)
    if form is None:
        raise ProtocolError("unknown kind of metrics")
    patterns = (
        _USUAL_INTEGER if name in form.schema.counters else _USUAL_NUMBER
        for name in form.schema.columns[: form.columns]
    )
    return form, re.compile("/".join([_NAME] * form.schema.names)), re.compile(":".join(patterns))


def _check_time(stamp: str, now_s: int) -> str:
    if stamp == _NOW:
        return str(now_s)  # rrdcached only accepts numeric timestamps
    if not _TIME.fullmatch(stamp):
        raise ProtocolError(f"invalid timestamp {stamp[:40]!r}")
    if float(stamp) > now_s + FUTURE_S_MAX:
        raise ProtocolError(f"the timestamp {stamp} is far in the future")
    return stamp


def _check_values(form: _ValueFormat, values: Sequence[str]) -> list[str]:
    """Validate a sample's values, and return those that the RRD file has columns for.

    NaN and infinity become "U" (unknown). Raise ProtocolError for any other invalid value, or for a
    wrong number of values.
    """
    if len(values) < form.columns or (len(values) > form.columns and not form.may_have_more):
        raise ProtocolError(f"{len(values)} columns instead of {form.columns}")
    return [
        _check_value(name, value, is_counter=name in form.schema.counters)
        for name, value in zip(form.schema.columns, values[: form.columns], strict=False)
    ]


def _check_value(name: str, value: str, *, is_counter: bool) -> str:
    if (_INTEGER if is_counter else _NUMBER).fullmatch(value) and math.isfinite(float(value)):
        return value
    if value == _UNKNOWN or _NO_NUMBER.fullmatch(value):
        return _UNKNOWN
    raise ProtocolError(f"invalid value for {name}: {value[:40]!r}")


def _ascii(text: bytes) -> str:
    try:
        return text.decode("ascii")
    except UnicodeDecodeError:
        raise ProtocolError("the metrics key or value is not ASCII") from None


def _check_header(path: str, update: ArchiveUpdate) -> bool:
    """Return whether a file is an RRD file; refuse it if it has a different number of columns.

    rrdcached would accept values for such a file, and lose them when it writes them to disk.
    """
    with open(path, "rb", buffering=0) as file:  # noqa: PTH123
        header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or not header.startswith(_MAGIC):
        return False
    count = _HEADER.unpack(header)[-1]
    wanted = len(update.schema.columns)
    if count != wanted:
        raise FileRefusedError(
            f"{path} has {count} columns instead of {wanted}: move it aside, and a new file will "
            "be created"
        )
    return True


def _create(path: Path, update: ArchiveUpdate, now_s: float) -> None:
    """Create an RRD file whose time series starts at the last midnight, local time."""
    now = time.localtime(now_s)
    start_s = int(time.mktime((*now[:3], 0, 0, 0, *now[6:])))
    options = ["--no-overwrite", "--start", str(start_s), "--step", str(STEP_S)]
    call_librrd("create", str(path), *options, *update.schema.definition())


_librrd = Librrd()
atexit.register(_librrd.close)


def call_librrd(function: str, *arguments: str) -> None:
    """Create or update an RRD file with librrd; raise FileRefusedError or a subclass on failure."""
    try:
        _librrd.call(function, *arguments)
    except LibrrdError as error:
        raise refusal(str(error)) from error
