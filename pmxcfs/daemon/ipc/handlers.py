"""Answers the requests of the IPC service.

No handler blocks. A request either reads from memory, or changes the status data that this node
publishes. Such a change is sent to the other nodes after the client has received its response.

Source: docs/formats.md, "IPC"; docs/security.md.
"""

from collections.abc import Callable, Sequence
from errno import ECHRNG, EINVAL, EIO, EMSGSIZE, ENOENT, EPERM
from hmac import compare_digest
from time import perf_counter_ns

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import is_private
from pmxcfs.core.tree.guests import Guest
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.ipc import protocol
from pmxcfs.daemon.ipc.properties import (
    AllProperties,
    UnfinishedError,
    path_of,
    properties_of,
    properties_text,
)
from pmxcfs.daemon.ipc.protocol import Client, RequestId
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.process.counters import RequestCounts
from pmxcfs.daemon.replication.replica import Replica

log = get_logger("ipcs")

PRIORITY_MAX = 7
LOG_ENTRIES = 50
"""How many cluster log entries are returned if the client does not specify a number."""

UNKNOWN_REQUESTS_MAX = 16
"""How many numbers of unknown requests are logged, and remembered for the status report."""

VMID_MIN = 100

Handler = Callable[[Client, bytes], bytes]

_NAMES = {int(request): request.name.lower() for request in RequestId}


class Handlers:
    """Executes IPC requests, such as reading a file, publishing a status value or logging.

    Answers come from this node's in-memory state. Clients whose gid is ``group_gid`` (www-data)
    cannot publish, log or read private files. The attribute ``requests`` has statistics about the
    requests served.
    """

    def __init__(
        self,
        replica: Replica,
        status: StatusDriver,
        process: virtual_files.Process,
        group_gid: int,
        now_s: Callable[[], int],
    ) -> None:
        self.requests = RequestCounts()
        self.unknown_requests: set[int] = set()
        self.has_sent_chunks = False
        self._replica = replica
        self._driver = status
        self._status = status.node.status
        self._process = process
        self._group_gid = group_gid
        self._now_s = now_s
        self._all_properties = AllProperties()
        self._handlers: dict[int, Handler] = {
            RequestId.GET_VERSION: self._get_version,
            RequestId.GET_MEMBERS: self._get_members,
            RequestId.GET_GUESTS: self._get_guests,
            RequestId.SET_STATUS: self._set_status,
            RequestId.GET_STATUS: self._get_status,
            RequestId.GET_FILE: self._get_file,
            RequestId.LOG: self._log,
            RequestId.GET_LOG: self._get_log,
            RequestId.GET_METRICS: self._get_metrics,
            RequestId.GET_GUEST_PROPERTY: self._get_guest_property,
            RequestId.VERIFY_TOKEN: self._verify_token,
            RequestId.GET_GUEST_PROPERTIES: self._get_guest_properties,
        }

    def answer(self, client: Client, request: bytes) -> bytes | None:
        """Process an IPC request and return the whole response, also if it needs chunks.

        Return None if finishing the request now would delay file system requests for too long. The
        caller must then call this method again soon with the same request.
        """
        request_id = protocol.request_number(request)
        number = request_id & ~protocol.CHUNKED
        room_bytes = client.buffer_bytes - protocol.RESPONSE_HEADER_BYTES
        if number != request_id:
            self.has_sent_chunks = True
            room_bytes = protocol.RESPONSE_BYTES_MAX
        began_ns = perf_counter_ns()
        answer = b""
        errno = 0
        try:
            answer = self._answer(client, number, protocol.decode_request(request), room_bytes)
        except OperationError as refusal:
            errno = refusal.errno
        except UnfinishedError:
            return None
        except Exception:
            # A failed request must not stop the file system.
            log.exception("an IPC request failed unexpectedly", request=number)
            errno = EIO
        self.requests.note(_NAMES.get(number, "unknown"), perf_counter_ns() - began_ns, errno)
        return protocol.encode_response(request_id, answer, errno)

    def _answer(self, client: Client, number: int, payload: bytes, room_bytes: int) -> bytes:
        if number not in self._handlers:
            unknown = self.unknown_requests
            if number not in unknown and len(unknown) < UNKNOWN_REQUESTS_MAX:
                unknown.add(number)
                log.warning("refused an unknown IPC request: run pmxcfs-ctl explain", id=number)
            raise OperationError(ECHRNG)
        answer = self._handlers[number](client, payload)
        if len(answer) > room_bytes:
            raise OperationError(EMSGSIZE)
        return answer

    def _get_version(self, client: Client, payload: bytes) -> bytes:
        protocol.check_empty(payload)
        return virtual_files.version_text(self._replica, self._status, self._process)

    def _get_members(self, client: Client, payload: bytes) -> bytes:
        protocol.check_empty(payload)
        return virtual_files.members_text(self._status)

    def _get_guests(self, client: Client, payload: bytes) -> bytes:
        protocol.check_empty(payload)
        return virtual_files.vmlist_text(self._replica)

    def _get_metrics(self, client: Client, payload: bytes) -> bytes:
        protocol.check_empty(payload)
        dump = self._status.metrics.dump(self._now_s())
        return dump.text + b"\0" if dump.is_new else dump.text

    def _set_status(self, client: Client, payload: bytes) -> bytes:
        self._check_may_write(client)
        self._driver.publish(*protocol.decode_status(payload))
        return b""

    def _get_status(self, client: Client, payload: bytes) -> bytes:
        key, node = protocol.decode_status_query(payload)
        table = self._status.values_of(node.decode(errors="replace"))
        value = table.values.get(key) if table is not None else None
        if value is None:
            raise OperationError(ENOENT)
        return value.data

    def _get_file(self, client: Client, payload: bytes) -> bytes:
        path = protocol.decode_text(payload)
        if protocol.is_read_only(client, self._group_gid) and is_private(path):
            raise OperationError(EPERM)
        content = self._content(path)
        if content is None:
            raise OperationError(ENOENT)
        return content

    def _verify_token(self, client: Client, payload: bytes) -> bytes:
        token = protocol.decode_token(payload)
        lines = (self._content(protocol.TOKENS) or b"").split(b"\n")
        if not sum(compare_digest(line, token) for line in lines):
            raise OperationError(ENOENT)
        return b""

    def _log(self, client: Client, payload: bytes) -> bytes:
        self._check_may_write(client)
        priority, ident, tag, text = protocol.decode_log(payload)
        if priority <= PRIORITY_MAX:
            self._driver.log(priority=priority, ident=ident, tag=tag, text=text, pid=client.pid)
        return b""

    def _get_log(self, client: Client, payload: bytes) -> bytes:
        entries_max, user = protocol.decode_log_query(payload)
        return virtual_files.clusterlog_text(self._status, entries_max or LOG_ENTRIES, user)

    def _get_guest_property(self, client: Client, payload: bytes) -> bytes:
        vmid, rest = protocol.decode_vmid(payload, rest_bytes_min=1)
        return self._properties(self._guest(vmid), [protocol.decode_text(rest)])

    def _get_guest_properties(self, client: Client, payload: bytes) -> bytes:
        vmid, rest = protocol.decode_vmid(payload, rest_bytes_min=2)
        return self._properties(self._guest(vmid), protocol.decode_names(rest))

    def _properties(self, guest: Guest | None, names: Sequence[bytes]) -> bytes:
        """Return the named config properties of ``guest`` as JSON, or of all guests if it is None.

        Raises:
            OperationError: EIO if ``guest`` is given, and its configuration is missing or empty.
            UnfinishedError: parsing all configurations takes too long for one call; call again.
        """
        memdb = self._replica.memdb
        if guest is None:
            return self._all_properties.text(memdb.tree, memdb.guests, names)
        config = self._content(path_of(guest))
        if not config:
            raise OperationError(EIO)
        return properties_text(guest.vmid, properties_of(config, names))

    def _guest(self, vmid: int) -> Guest | None:
        """Return the guest with this VMID, or None for VMID 0, which selects all guests.

        Fail with EINVAL if the VMID is invalid, and with ENOENT if there is no such guest.
        """
        if 0 < vmid < VMID_MIN:
            raise OperationError(EINVAL)
        guest = self._replica.memdb.guests.get(vmid)
        if vmid and guest is None:
            raise OperationError(ENOENT)
        return guest

    def _check_may_write(self, client: Client) -> None:
        if protocol.is_read_only(client, self._group_gid):
            raise OperationError(EPERM)

    def _content(self, path: bytes) -> bytes | None:
        """Return the content of a file; None if there is no file at this path."""
        entry = self._replica.memdb.tree.find(path)
        if entry is None or entry.is_directory:
            return None
        return entry.data or bytes(entry.size)
