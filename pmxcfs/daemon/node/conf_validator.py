"""Validates a corosync.conf that is written through this node's mount, and records refusals.

Only writes on this node can be refused. An invalid file from another node is stored in /etc/pve,
because all nodes must apply the same changes, but it is not copied to /etc/corosync.
"""

import time
from collections.abc import Iterable
from errno import EBADMSG
from pathlib import Path

import trio

from pmxcfs.core.corosync_conf.parser import ConfProblem, Host, excerpt, settings_of, without_bom
from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.corosync_conf.this_host import missing_on_host, text_in_use
from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import value
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import COROSYNC_CONF
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.loop.threads import in_thread

log = get_logger("dcdb")

REFUSED = EBADMSG
"""The errno for a refused file. `mv` prints "Bad message"; its text for EINVAL would mislead."""

HOST_CHECK_S_MAX = 3.0
"""How long a program waits for the checks that read the host's disk, before they are skipped."""


@value(frozen=True, slots=True)
class Refusal:
    """The record of a refused write of /etc/pve/corosync.conf, for ``pmxcfs-ctl explain``.

    Attributes:
        path: the path, relative to /etc/pve, of the refused file: normally a temporary file that
            was to be renamed to corosync.conf.
        problems: the reasons for the refusal, sorted by line number.
        time_s: the UNIX time of the refusal.
        in_use: the version of the corosync.conf that stayed in use; 0 if there was none. This is
            the ``version`` column of its row in config.db, not its config_version.
        is_anothers: whether the file was refused because it belongs to another cluster.
    """

    path: str
    problems: tuple[ConfProblem, ...]
    time_s: int
    in_use: int
    is_anothers: bool = False


class ConfValidator:
    """Validates each new corosync.conf before it replaces /etc/pve/corosync.conf.

    Attributes:
        refusal: the most recent refusal, if any. It is reported until corosync.conf is next
            changed.
        is_alone: whether this host is a standalone node. Such a node refuses the corosync.conf of
            an existing cluster: it would join that cluster, and its files might replace the
            cluster's.
    """

    def __init__(self, host_file: Path = COROSYNC_CONF, *, is_alone: bool = False) -> None:
        self.refusal: Refusal | None = None
        self.is_alone = is_alone
        self.host_file = host_file
        self._host_checks = trio.CapacityLimiter(2)
        # The hosts that /etc/pve/corosync.conf last listed; the file may be truncated by now.
        self._known_hosts: list[Host] = []

    async def check(self, path: bytes, text: bytes, in_use: int, present: bytes = b"") -> None:
        """Validate a temporary file that is about to be renamed to /etc/pve/corosync.conf.

        Args:
            path: the path of the temporary file, relative to /etc/pve.
            text: the new content. An empty file is accepted, as it is never copied to
                /etc/corosync.
            in_use: the version counter that pmxcfs keeps for the current corosync.conf (not its
                config_version), or 0 if there is no such file. It is recorded with a refusal.
            present: the content that is being replaced.

        Raises:
            OperationError: EBADMSG if corosync would fail with the new content, or if that content
                describes another cluster.
        """
        self.check_hosts(path, text, in_use, present)
        if text and (found := await self.problems_of(text, present)):
            self._refuse(path, found, in_use)

    async def problems_of(self, text: bytes, present: bytes = b"") -> list[ConfProblem]:
        """Return the fatal problems that the new corosync.conf ``text`` would introduce.

        Problems that the current file, /etc/corosync/corosync.conf, already has are left out.

        Args:
            present: the content of /etc/pve/corosync.conf. It counts as the current file when
                /etc/corosync has none, or has only Debian's sample.
        """
        found: Future[list[ConfProblem] | Exception] = Future()
        trio.lowlevel.spawn_system_task(self._find, without_bom(text), without_bom(present), found)
        if isinstance(result := await found, Exception):
            raise result
        return result

    async def _find(
        self, text: bytes, present: bytes, found: Future[list[ConfProblem] | Exception]
    ) -> None:
        """Check ``text`` in a thread. If the disk does not respond, check only its content.

        That is safe, because each host checks the file again before it copies it to /etc/corosync.
        """
        result: list[ConfProblem] | Exception
        try:
            with trio.move_on_after(HOST_CHECK_S_MAX) as waiting:
                result = await in_thread(
                    self._on_host, text, present, abandon_on_cancel=True, limiter=self._host_checks
                )
            if waiting.cancelled_caught:
                result = problems(text, present)
        except Exception as error:  # it must fail the request, and not the event loop
            result = error
        found.set(result)

    def _on_host(self, text: bytes, present: bytes) -> list[ConfProblem]:
        used = text_in_use(self.host_file) or present
        return problems(text, used) or missing_on_host(text, self.host_file.parent, used)

    def recognise_cluster(self, writers: Iterable[int]) -> None:
        """At startup, let a member whose /etc/pve/corosync.conf was deleted get that file back.

        ``writers`` are the node ids in the tree's entries. A host that has only been given a
        cluster's /etc/corosync/corosync.conf has no entry from any of its nodes.
        """
        hosts = settings_of(text_in_use(self.host_file)).hosts if self.is_alone else ()
        if hosts and not {host.node_id for host in hosts}.isdisjoint(filter(None, writers)):
            self._known_hosts = [*hosts]

    def check_hosts(self, path: bytes, text: bytes, in_use: int, present: bytes) -> None:
        """On a standalone node, refuse a new corosync.conf that lists another cluster's hosts.

        Such a file would make the node join that cluster, and possibly overwrite its files.

        Args:
            path: the file being written, relative to /etc/pve; recorded with a refusal.
            text: the new content.
            in_use: the ``version`` column in config.db of the corosync.conf that is now in use;
                recorded with a refusal.
            present: the content of that same file.
        """
        # ``check`` validates only renames. This method is also called for direct writes.
        if not self.is_alone:
            return
        self._known_hosts = [*settings_of(present).hosts] or self._known_hosts
        hosts = settings_of(text).hosts
        if len(hosts) < 2 or any(
            _is_same_host(own, host) for own in self._known_hosts for host in hosts
        ):
            return
        names = ", ".join(excerpt(host.name) for host in hosts)
        sentence = (
            "this host is not in a cluster, and joining one by writing corosync.conf could "
            f"overwrite /etc/pve on {names} with this host's files"
        )
        remedy = (
            "to join a cluster, run pvecm add on Proxmox VE; on other systems, "
            "run pmxcfs-ctl cluster join"
        )
        self._refuse(path, [ConfProblem(None, sentence, remedy)], in_use, is_anothers=True)

    def _refuse(
        self, path: bytes, found: list[ConfProblem], in_use: int, *, is_anothers: bool = False
    ) -> None:
        draft = path.decode(errors="replace")
        self.refusal = Refusal(draft, tuple(found), int(time.time()), in_use, is_anothers)
        why = "it belongs to another cluster" if is_anothers else "corosync would fail with it"
        log.warning(
            f"refused a new corosync.conf, as {why}",
            draft=draft,
            reason=str(found[0]),
            more=len(found) - 1,
        )
        raise OperationError(REFUSED)


def _is_same_host(one: Host, other: Host) -> bool:
    """Whether two entries are the same host: they have the same name, and share an address."""
    return one.name == other.name and not set(one.addresses).isdisjoint(other.addresses)
