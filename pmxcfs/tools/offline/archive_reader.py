"""Walks through a directory, an archive or a compressed file, and through those nested in it.

This is the only reader of archives, so its limits hold for every command.

Formats are recognised by content. The input is untrusted: it is only read as a stream, and a
member's name is never used as a path of this host. Damage ends a stream early, and is recorded, so
that the readable part can still be used.
"""

import bz2
import gzip
import io
import lzma
import os
import re
import select
import stat
import subprocess
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import IO, Any, cast

from pmxcfs.core.errors import StorageError

MIB = 1024 * 1024

FILE_BYTES_MAX = 512 * MIB
"""The limit for a database, a log, an SQL dump, and for whatever is read from a pipe."""

UNPACKED_BYTES_BASE = 1024 * MIB
UNPACKED_RATIO_MAX = 50
"""A walk may unpack UNPACKED_BYTES_BASE, plus this multiple of the size of its input. So the time
that it takes depends on that size, and not on how well the content compresses."""

MEMBERS_BASE = 30_000
INPUT_BYTES_PER_MEMBER = 1024
"""Archives may have MEMBERS_BASE members, plus one for each INPUT_BYTES_PER_MEMBER of the input.
Headers are slow to parse, and compress to almost nothing. The files of a host take several KiB
each on average, even compressed."""

LAYERS_MAX = 8
PATH_BYTES_MAX = 4096

# Files and decompressors take time even if they are empty, so they count as this much content.
_FILE_COST_BYTES = 2048
_LAYER_COST_BYTES = MIB // 4

_CHUNK_BYTES = MIB
_TAR_HEADERS_BYTES_USUAL = 3 * tarfile.BLOCKSIZE  # with a long name or extended attributes
_TAR_HEADERS_BYTES_MAX = MIB
_TAR_PADDING_BYTES_MAX = 16 * MIB
_ZIP_DIRECTORY_BYTES_MAX = 64 * MIB
_ZIP_IS_UTF8 = 0x800

_MODULES: dict[bytes, Callable[[Any], io.BufferedIOBase]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\0": lzma.open,
    b"\x5d\0\0": lzma.open,
}
_PROGRAMS = {
    b"\x28\xb5\x2f\xfd": ("zstd", "--long=31"),
    b"\x50\x2a\x4d\x18": ("zstd", "--long=31"),  # pzstd begins with a skippable frame
    b"\x04\x22\x4d\x18": ("lz4",),
    b"\x89LZO\0": ("lzop",),
}
_ZIP_MAGIC = b"PK\3\4"
_TAR_CHECKSUM = re.compile(rb".{148}[ 0-7]{6}[ 0-7\0][ \0]", re.DOTALL)

_FORMAT_ERRORS = (
    *(OSError, EOFError, zlib.error, lzma.LZMAError, tarfile.TarError, zipfile.BadZipFile),
    # tarfile and zipfile raise these too, for malformed headers and for encrypted members.
    *(ValueError, IndexError, OverflowError, RuntimeError, MemoryError),
)
_CAUSES: dict[type, str] = {
    RecursionError: "a tar member has too many headers",
    MemoryError: "it needs more memory to unpack than is available",
}

_CPIO_MAGICS = (b"070701", b"070702", b"070707", b"\xc7\x71")

KEY = b"etc/corosync/authkey"
HOST_FILES = (KEY, b"etc/hostname", b"etc/hosts", b"etc/network/interfaces")
"""The files outside of /etc/pve that a restore looks at."""

_ON_A_HOST = re.compile(
    rb"etc(/corosync|/network)?|var(/lib)?|(etc/pve|var/lib/pve-cluster[^/]*)(/.*)?|"
    + b"|".join(HOST_FILES),
    re.DOTALL,
)
"""The paths that are visited below the root directory of a host."""

_UNPACK_BY_HAND = (
    "If you trust it, unpack only var/lib/pve-cluster or etc/pve, and pass that directory"
)


class LimitError(StorageError):
    """The input exceeds a limit. The message is a predicate, such as "has more than 5 rows"."""


class Kind(Enum):
    """The type of a member."""

    FILE = auto()
    DIRECTORY = auto()
    SYMBOLIC_LINK = auto()
    HARD_LINK = auto()
    SPECIAL = auto()


class Stream:
    """Bytes that are read once, from start to end. After an error, the stream just ends.

    Attributes:
        is_unpacked: whether the bytes are not those of a file of this host.
        is_cut_off: whether an error has ended the stream.
    """

    def __init__(
        self,
        walk: "Walk",
        path: bytes,
        read: Callable[[int], bytes],
        file: IO[bytes] | None = None,
    ) -> None:
        self.is_unpacked = file is None
        self.is_cut_off = False
        self.file = file
        self._walk = walk
        self._path = path
        self._read = read
        self._ahead = b""
        self._has_ended = False

    def peek(self, count: int) -> bytes:
        """Return the next bytes without consuming them; fewer only at the end."""
        parts = [self._ahead]
        missing = count - len(self._ahead)
        while missing > 0 and not self._has_ended:
            try:
                part = self._read(min(missing, _CHUNK_BYTES))
            except _FORMAT_ERRORS as error:
                self._walk.note_damage(self._path, error)
                part = b""
                self.is_cut_off = True
            if self.is_unpacked:
                self._walk.spend(len(part))
            self._has_ended = not part
            parts.append(part)
            missing -= len(part)
        self._ahead = b"".join(parts)
        return self._ahead[:count]

    def read(self, count: int) -> bytes:
        """Consume and return the next bytes; fewer only at the end."""
        content = self.peek(count)
        self._ahead = self._ahead[len(content) :]
        return content

    def skip(self, count: int) -> None:
        """Consume bytes. If they exceed the walk's limit, fail before unpacking them."""
        count -= len(self.read(min(count, len(self._ahead))))
        if self.file is not None:
            self.file.seek(count, os.SEEK_CUR)
            return
        self._walk.require(count)
        while count and (chunk := self.read(min(count, _CHUNK_BYTES))):
            count -= len(chunk)

    def chunks(self) -> Iterator[bytes]:
        """Yield the remaining bytes; raise LimitError after FILE_BYTES_MAX."""
        size_bytes = 0
        while chunk := self.read(_CHUNK_BYTES):
            size_bytes += len(chunk)
            refuse_oversized(size_bytes)
            yield chunk

    def save(self, file: IO[bytes]) -> None:
        """Write the remaining bytes to a temporary file."""
        try:
            file.writelines(self.chunks())
            file.flush()
        except OSError as error:
            raise StorageError(
                f"cannot write to {tempfile.gettempdir()}: {error.strerror}. Set TMPDIR to a "
                "directory with more space"
            ) from error


@dataclass(frozen=True, slots=True)
class Member:
    """Something that a walk has found.

    Attributes:
        path: relative to the start of the walk, whose own path is empty. An archive counts as a
            directory.
        content: a file's content. It can only be read until the walk continues.
        target: what a link points to. For a hard link, that is the path of an earlier member.
        omitted: the files of a directory that an incremental archive lists, but does not contain.
        header: its mode, owner and time, if it is in a tar archive.
    """

    path: bytes
    kind: Kind
    content: Stream | None = None
    target: bytes = b""
    omitted: tuple[bytes, ...] = ()
    header: tarfile.TarInfo | None = None


def refuse_oversized(size_bytes: int) -> None:
    """Raise LimitError if a database, a log or a dump cannot have this size."""
    if size_bytes > FILE_BYTES_MAX:
        raise LimitError(
            f"is larger than {FILE_BYTES_MAX // MIB} MiB, which is the limit for a database, its "
            "log, an SQL dump or a pipe"
        )


def is_packed(stream: Stream) -> bool:
    """Whether a stream is compressed, or an archive."""
    head = stream.peek(tarfile.BLOCKSIZE)
    return head.startswith((*_MODULES, *_PROGRAMS, _ZIP_MAGIC)) or _is_tar(head)


def is_cpio(stream: Stream) -> bool:
    """Whether a stream is a cpio archive, which a walk cannot unpack."""
    return stream.peek(6).startswith(_CPIO_MAGICS)


def join(directory: bytes, name: bytes) -> bytes:
    """Return a member's path, without redundant slashes and dots. ``..`` is an ordinary name."""
    names = (*directory.split(b"/"), *name.split(b"/"))
    return b"/".join(each for each in names if each not in (b"", b"."))


class Walk:
    """One pass over a file or directory.

    Args:
        unpacks: whether to unpack the file with this path, if it is packed.
        visits: whether to look at the file or subdirectory with this path, in a real directory.

    Attributes:
        damage: for each path that could not be read completely, the first error.
    """

    def __init__(
        self,
        unpacks: Callable[[bytes], bool] = lambda _: True,
        visits: Callable[[bytes], bool] = lambda _: True,
    ) -> None:
        self.damage: dict[bytes, str] = {}
        self._unpacks = unpacks
        self._visits = visits
        self._left_bytes = UNPACKED_BYTES_BASE
        self._left_members = MEMBERS_BASE

    def members(self, source: Path) -> Iterator[Member]:
        """Yield all that a file or directory contains. Links below it are not followed."""
        if source.is_dir():
            yield from self._directory(source)
        else:
            with source.open("rb") as file:
                yield from self._file(file, b"")

    def note_damage(self, path: bytes, error: Exception | str) -> None:
        """Record why a member cannot be read to its end."""
        cause = _CAUSES.get(type(error)) or getattr(error, "strerror", None) or str(error)
        self.damage.setdefault(path, cause)

    def require(self, size_bytes: int) -> None:
        """Raise LimitError unless this many more bytes may be unpacked."""
        if size_bytes > self._left_bytes:
            raise LimitError(
                f"unpacks to more than {UNPACKED_BYTES_BASE // MIB} MiB plus {UNPACKED_RATIO_MAX} "
                f"times its size, or has too many files. {_UNPACK_BY_HAND}"
            )

    def spend(self, size_bytes: int) -> None:
        """Count unpacked bytes against the limit."""
        self.require(size_bytes)
        self._left_bytes -= size_bytes

    def _count_members(self, count: int) -> None:
        self._left_members -= count
        if self._left_members < 0:
            raise LimitError(
                f"has too many files: more than {MEMBERS_BASE} plus one for each "
                f"{INPUT_BYTES_PER_MEMBER} bytes of its size. {_UNPACK_BY_HAND}"
            )

    def _directory(self, top: Path) -> Iterator[Member]:
        waiting: list[tuple[bytes, bytes | None]] = [(b"", None)]  # also the path on its host
        while waiting:
            path, on_host = waiting.pop()
            place = top / os.fsdecode(path)
            self.spend(_FILE_COST_BYTES)
            try:
                mode = place.stat(follow_symlinks=not path).st_mode
                if stat.S_ISDIR(mode):
                    yield Member(path, Kind.DIRECTORY)
                    below = ((join(path, name), at) for name, at in _names_in(place, on_host))
                    waiting += sorted(
                        (each for each in below if self._visits(each[0])), reverse=True
                    )
                elif stat.S_ISREG(mode):
                    with place.open("rb") as file:
                        yield from self._file(file, path)
                elif stat.S_ISLNK(mode):
                    if on_host and not on_host.startswith(b"etc/"):
                        self.note_damage(
                            path, f"its link to {str(place.readlink())!r} is not followed"
                        )
                    yield Member(path, Kind.SYMBOLIC_LINK, target=bytes(place.readlink()))
                else:
                    yield Member(path, Kind.SPECIAL)
            except OSError as error:
                self.note_damage(path, error)

    def _file(self, file: io.BufferedReader, path: bytes) -> Iterator[Member]:
        size_bytes = os.fstat(file.fileno()).st_size
        self._left_bytes += UNPACKED_RATIO_MAX * size_bytes
        self._left_members += size_bytes // INPUT_BYTES_PER_MEMBER
        yield from self._content(Stream(self, path, file.read1, file), path, layers=0)

    def _content(
        self, stream: Stream, path: bytes, layers: int, header: tarfile.TarInfo | None = None
    ) -> Iterator[Member]:
        """Yield a file itself, or what it contains if it is packed."""
        if self._unpacks(path) and is_cpio(stream):
            way = "cpio -id --no-absolute-filenames"
            self.note_damage(path, f"it is a cpio archive: unpack it first, with {way}")
            return
        if not (self._unpacks(path) and is_packed(stream)):
            yield Member(path, Kind.FILE, stream, header=header)
            return
        if layers == LAYERS_MAX:
            raise LimitError(f"has more than {LAYERS_MAX} nested layers of archives or compression")
        self.spend(_LAYER_COST_BYTES)
        head = stream.peek(tarfile.BLOCKSIZE)
        try:
            if _is_tar(head):  # first, since a tar begins with a name, which can be anything
                yield from self._tar(stream, path, layers + 1)
            elif head.startswith(_ZIP_MAGIC):
                yield from self._zip(stream, path, layers + 1)
            else:
                with closing(_decompressor(stream)) as reader:
                    yield from self._content(Stream(self, path, reader.read1), path, layers + 1)
        except _FORMAT_ERRORS as error:
            self.note_damage(path, error)

    def _tar(self, stream: Stream, path: bytes, layers: int) -> Iterator[Member]:
        file = _TarInput(stream)
        with tarfile.TarFile(fileobj=cast("IO[bytes]", file)) as archive:
            while header := archive.next():
                # tarfile would keep all headers in memory.
                vars(archive).update(members=[], pax_headers={})
                self._count_members(max(1, (file.header_bytes or 0) // _TAR_HEADERS_BYTES_USUAL))
                file.header_bytes = None
                name = _checked(join(path, _checked(_tar_name(header, file.last_read))))
                target = _checked(os.fsencode(header.linkname))
                if header.isdir() or header.type == b"D":  # a directory of an incremental backup
                    yield Member(name, Kind.DIRECTORY, None, b"", _omitted(archive, header), header)
                elif header.issym():
                    yield Member(name, Kind.SYMBOLIC_LINK, target=target, header=header)
                elif header.islnk():
                    yield Member(name, Kind.HARD_LINK, target=join(path, target))
                elif header.isreg() and (content := archive.extractfile(header)):
                    read = cast("io.BufferedReader", content).read1
                    yield from self._content(Stream(self, name, read), name, layers, header)
                elif header.type != b"V":  # the archive's label
                    yield Member(name, Kind.SPECIAL)
                file.header_bytes = 0
        # tarfile takes a bad or missing header for the end. And a compressed stream is only
        # verified when it is read to its end.
        padding = stream.read(_TAR_PADDING_BYTES_MAX)
        if file.last_read != bytes(tarfile.BLOCKSIZE) or padding.strip(b"\0"):
            self.note_damage(path, "the tar archive is truncated, or has an invalid header")

    def _zip(self, stream: Stream, path: bytes, layers: int) -> Iterator[Member]:
        with ExitStack() as stack:
            file = stream.file
            if file is None:  # a zip archive is read from its end
                file = stack.enter_context(tempfile.TemporaryFile())
                stream.save(file)
            reader = stack.enter_context(_ZipInput(file.fileno(), closefd=False))
            if not zipfile.is_zipfile(reader):
                raise zipfile.BadZipFile(
                    "the zip archive is truncated; zip -FF may recover part of it"
                )
            archive = stack.enter_context(zipfile.ZipFile(reader))
            self._count_members(len(archive.infolist()))
            for header in archive.infolist():
                stored = header.filename.encode(
                    "utf-8" if header.flag_bits & _ZIP_IS_UTF8 else "cp437"
                )
                if header.create_system == 0:  # Windows
                    stored = stored.replace(b"\\", b"/")
                name = _checked(join(path, _checked(stored)))
                if stored.startswith(b"__MACOSX/"):  # the attributes of the other members
                    continue
                if stored.endswith(b"/"):
                    yield Member(name, Kind.DIRECTORY)
                    continue
                if header.flag_bits & 1:
                    raise zipfile.BadZipFile("the zip archive is encrypted; unpack it first")
                # zipfile does not limit the output of the other methods.
                if header.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                    raise zipfile.BadZipFile(
                        "the zip archive does not use deflate; unpack it first"
                    )
                with cast("zipfile.ZipExtFile", archive.open(header)) as opened:
                    content = Stream(self, name, opened.read1)
                    if stat.S_ISLNK(header.external_attr >> 16):
                        yield Member(name, Kind.SYMBOLIC_LINK, target=content.read(PATH_BYTES_MAX))
                    else:
                        yield from self._content(content, name, layers)


def _names_in(directory: Path, on_host: bytes | None) -> list[tuple[bytes, bytes | None]]:
    """Return the names in a directory. Below a host's root, only the relevant ones, with paths."""
    names = [os.fsencode(each.name) for each in directory.iterdir()]
    if on_host is None and not {b"etc", b"usr", b"proc"} <= set(names):
        return [(name, None) for name in names]
    paths = ((name, join(on_host or b"", name)) for name in names)
    return [(name, path) for name, path in paths if _ON_A_HOST.fullmatch(path)]


def _omitted(archive: tarfile.TarFile, header: tarfile.TarInfo) -> tuple[bytes, ...]:
    """Return the names that GNU tar has marked as "not dumped" in a directory's listing."""
    listing = os.fsencode(header.pax_headers.get("GNU.dumpdir", ""))
    if header.type == b"D" and (content := archive.extractfile(header)):
        listing = content.read(_TAR_HEADERS_BYTES_MAX)
    return tuple(name[1:] for name in listing.split(b"\0") if name.startswith(b"N"))


def _tar_name(header: tarfile.TarInfo, block: bytes) -> bytes:
    """Return a member's name. In GNU's incremental backups, tarfile prefixes it with its atime."""
    atime = block[345:357].rstrip(b"\0") if block[257:265] == tarfile.GNU_MAGIC else b""
    return os.fsencode(header.name).removeprefix(atime + b"/")


def _checked(name: bytes) -> bytes:
    if len(name) > PATH_BYTES_MAX:
        raise ValueError(f"a path in the archive is longer than {PATH_BYTES_MAX} bytes")
    return name


def _is_tar(head: bytes) -> bool:
    if not _TAR_CHECKSUM.match(head):
        return False
    try:
        tarfile.TarInfo.frombuf(head, "utf-8", "surrogateescape")
    except tarfile.HeaderError:
        return False
    return True


def _decompressor(stream: Stream) -> "io.BufferedIOBase | _Filter":
    head = stream.peek(tarfile.BLOCKSIZE)
    for magic, open_module in _MODULES.items():
        if head.startswith(magic):
            return open_module(stream)
    return _Filter(
        next(each for magic, each in _PROGRAMS.items() if head.startswith(magic)), stream
    )


class _Filter:
    """Decompresses a stream with a program."""

    def __init__(self, command: tuple[str, ...], stream: Stream) -> None:
        self._stream = stream
        pipe = subprocess.PIPE
        try:
            self._process = subprocess.Popen(
                [*command, "-dcq"], bufsize=0, stdin=pipe, stdout=pipe, stderr=pipe
            )
        except FileNotFoundError:
            raise OSError(f"it needs the program {command[0]}: apt install {command[0]}") from None
        self._input = cast("io.FileIO", self._process.stdin)
        self._output = cast("io.FileIO", self._process.stdout)
        os.set_blocking(self._input.fileno(), False)

    def read1(self, count: int) -> bytes:
        """Return some output; raise OSError at its end if the program has failed."""
        while not self._input.closed and not select.select([self._output], [self._input], [])[0]:
            try:
                if chunk := self._stream.peek(64 * 1024):
                    self._stream.read(self._input.write(chunk) or 0)
                else:
                    self._input.close()
            except BrokenPipeError:
                self._input.close()
        if output := self._output.read(count):
            return output
        self._input.close()
        complaint = cast("io.FileIO", self._process.stderr).read()
        if self._process.wait():
            raise OSError(" ".join(complaint.decode(errors="replace").split()) or "it is damaged")
        return b""

    def close(self) -> None:
        """End the program."""
        with self._process:
            self._process.kill()


class _TarInput:
    """A stream as the file that tarfile expects. It can only seek forward.

    Attributes:
        header_bytes: how much was read for the current member's headers, which tarfile holds in
            memory; None while content is read.
        last_read: the result of the last read.
    """

    def __init__(self, stream: Stream) -> None:
        self.header_bytes: int | None = 0
        self.last_read = b""
        self._stream = stream
        self._position = 0

    def read(self, count: int) -> bytes:
        if self.header_bytes is not None:
            self.header_bytes += count
            if count < 0 or self.header_bytes > _TAR_HEADERS_BYTES_MAX:
                raise tarfile.ReadError(
                    f"a tar header is larger than {_TAR_HEADERS_BYTES_MAX // MIB} MiB"
                )
        self.last_read = self._stream.read(count)
        self._position += len(self.last_read)
        return self.last_read

    def seek(self, position: int) -> None:
        if position < self._position:
            raise tarfile.ReadError("a header of the tar archive has an invalid size")
        self._stream.skip(position - self._position)
        self._position = position

    def tell(self) -> int:
        return self._position

    def seekable(self) -> bool:
        return True


class _ZipInput(io.FileIO):
    """A file that refuses a huge list of members, which zipfile reads at once and keeps."""

    def read(self, count: int | None = -1, /) -> bytes:
        if count is not None and count > _ZIP_DIRECTORY_BYTES_MAX:
            raise zipfile.BadZipFile("the zip archive lists too many files")
        return super().read(count)
