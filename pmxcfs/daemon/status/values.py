"""The key-value pairs and metrics that nodes publish, and the messages that carry them.

The history of metrics is stored in RRD files; see ``pmxcfs.daemon.rrd``.

Source: docs/formats.md, "Key-value group" and "Status texts".
"""

from enum import IntEnum
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value
from pmxcfs.daemon.status.log_entry import LogEntry

VALUE_BYTES_MAX = 32_768

KEYS_MAX = 1024
TABLE_BYTES_MAX = 8 * 1024 * 1024
"""The total size limit of the keys and values that one node publishes. The C daemon has none."""

METRICS_PREFIX = b"rrd/"

METRICS_BYTES_MAX = 4095
"""The largest size of a value with metrics, including its NUL."""

SAMPLES_MAX = 65_536
"""How many nodes, guests and storages may have metrics. The C daemon has no limit."""

SAMPLE_TTL_S = 300
"""How long a metrics sample is kept after it has arrived."""
DUMP_CACHE_S = 2
"""How long the dump of all metrics is cached."""

KEY_FIELD_BYTES = 256
IP_BYTES_MAX = 255
"""The largest size of a published address, including its NUL."""


class LimitExceededError(ProtocolError):
    """A node has published too many key-value pairs, or too much data in them."""


@value(frozen=True, slots=True)
class Value:
    """The value of a published key-value pair. ``version`` counts how often it was overwritten."""

    data: bytes
    version: int


class Table:
    """The key-value store of one node. ``owner`` names the node in error messages.

    Attributes:
        text: its part of ``.version``, cached until the next change.
    """

    def __init__(self, owner: str) -> None:
        self.values: dict[bytes, Value] = {}
        self.text: str | None = None
        self._owner = owner
        self._size_bytes = 0

    def set(self, key: bytes, data: bytes) -> None:
        """Set a key's value, or remove the key if ``data`` is empty.

        The value's version is incremented even if the data is the same as before.

        Raises:
            LimitExceededError: the table would exceed its limit on the number of keys or total
                size.
        """
        before = self.values.get(key)
        size_bytes = self._size_bytes + (len(key) + len(data) if data else 0)
        if before is not None:
            size_bytes -= len(key) + len(before.data)
        if not data:
            self.values.pop(key, None)
        elif size_bytes > TABLE_BYTES_MAX or (before is None and len(self.values) >= KEYS_MAX):
            raise LimitExceededError(
                f"{self._owner} exceeds the limit for status values: too many keys or too much "
                f"data (it already has {len(self.values)} keys)"
            )
        else:
            self.values[key] = Value(data, 0 if before is None else (before.version + 1) % 2**32)
        self._size_bytes = size_bytes
        self.text = None


@value(frozen=True, slots=True)
class MetricsDump:
    """The metrics of all nodes, formatted for an IPC client.

    Attributes:
        text: ``key:value`` lines.
        is_new: true if the text was just built; false if it is reused from a recent request.
    """

    text: bytes
    is_new: bool


class Metrics:
    """The latest metrics sample for each key, such as ``pve2-vm/100``."""

    def __init__(self) -> None:
        self._lines: dict[bytes, bytes] = {}
        self._arrived_s: dict[bytes, int] = {}
        self._expired_s: int | None = None
        self._text = b""
        self._dumped_s: int | None = None

    def receive(self, key: bytes, value: bytes, now_s: int) -> None:
        """Store a metrics sample from any node. It expires after ``SAMPLE_TTL_S`` seconds.

        ``key`` has no ``rrd/`` prefix, as in ``pve2-vm/100``. ``value`` is a line of
        colon-separated fields, such as uptime and CPU load.

        Raises:
            ProtocolError: the value is too long or not NUL-terminated, or the key is new and
                ``SAMPLES_MAX`` unexpired samples are already stored.
        """
        if not value.endswith(b"\0") or len(value) > METRICS_BYTES_MAX:
            raise ProtocolError(f"invalid metrics of {len(value)} bytes")
        if key not in self._lines and len(self._lines) >= SAMPLES_MAX:
            self._drop_outdated(now_s)
            if len(self._lines) >= SAMPLES_MAX:
                raise LimitExceededError(
                    f"too many metrics: there are already {len(self._lines)} keys"
                )
        self._lines[key] = b"".join((key, b":", value.partition(b"\0")[0], b"\n"))
        self._arrived_s[key] = now_s

    def dump(self, now_s: int) -> MetricsDump:
        """Return ``key:value`` lines of all recent metrics; the text is cached for a moment.

        Source: docs/formats.md, "Status texts".
        """
        if self._dumped_s is not None and 0 <= now_s - self._dumped_s < DUMP_CACHE_S:
            return MetricsDump(self._text, is_new=False)
        self._drop_outdated(now_s)
        self._text = b"".join(self._lines.values())
        self._dumped_s = now_s
        return MetricsDump(self._text, is_new=True)

    def size_bytes(self, now_s: int) -> int:
        """Return the size that a new dump would have."""
        self._drop_outdated(now_s)
        return sum(map(len, self._lines.values()))

    def _drop_outdated(self, now_s: int) -> None:
        if now_s != self._expired_s:  # at the limit, each refused sample gets here
            self._expired_s = now_s
            oldest_s = now_s - SAMPLE_TTL_S
            for key in [key for key, at_s in self._arrived_s.items() if at_s < oldest_s]:
                del self._lines[key], self._arrived_s[key]


class StatusSubtype(IntEnum):
    """The type of a message in the status process group: a key-value update, or a log entry."""

    UPDATE = 1
    LOG = 3  # 2 is reserved, and never sent


@value(slots=True, unsafe_hash=True)
class Update:
    """A key-value pair from a node. The key has at most 255 bytes; an empty value removes it."""

    key: Final[bytes]
    value: Final[bytes]

    def __init__(self, key: bytes, value: bytes) -> None:
        self.key = key
        self.value = value


def encode_update(update: Update) -> tuple[int, bytes]:
    """Encode a key-value update as a status message; return the message subtype and payload."""
    return StatusSubtype.UPDATE, update.key.ljust(KEY_FIELD_BYTES, b"\0") + update.value


def encode_log(entry: LogEntry) -> tuple[int, bytes]:
    """Encode a cluster log entry as a status message; return the message subtype and payload."""
    return StatusSubtype.LOG, entry.encode()


def decode_ip(value: bytes) -> bytes:
    """Decode a published address as text; raise ProtocolError if it is not a valid C string."""
    if not value.endswith(b"\0") or len(value) > IP_BYTES_MAX:
        raise ProtocolError(f"invalid address of {len(value)} bytes")
    return value.partition(b"\0")[0]


def decode_update(payload: bytes) -> Update:
    """Decode a status message with a key-value update: a 256-byte key field, then the value.

    The bytes after the key's NUL are unspecified, and are ignored.

    Raises:
        ProtocolError: the payload is too short, or its key is not NUL-terminated.
    """
    key, end, _ = payload[:KEY_FIELD_BYTES].partition(b"\0")
    if len(payload) < KEY_FIELD_BYTES or not end:
        raise ProtocolError(
            f"invalid status value of {len(payload)} bytes: its key is truncated or unterminated"
        )
    return Update(key, payload[KEY_FIELD_BYTES:])
