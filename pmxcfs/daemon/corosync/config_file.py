"""Copies corosync.conf from /etc/pve to /etc/corosync, and makes corosync reload it.

A configuration that would keep corosync from starting, or leave the cluster without quorum, is not
written to any host. ``pmxcfs.core.corosync_conf.rules`` decides that from the content alone, so all
nodes agree.

The copy is written in a worker thread, so a hung disk does not block the daemon. If several
configurations arrive during a write, only the newest is written next.

A program's ``write`` or ``rename`` of /etc/pve/corosync.conf waits for corosync's reload.
Proxmox's tools rely on that: ``pvecm qdevice setup`` starts the quorum device right after the
change, and that fails unless corosync has loaded the new configuration.

Source: docs/formats.md, "The host's corosync.conf".
"""

import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import Enum
from functools import partial
from pathlib import Path

import trio

from pmxcfs.core.corosync_conf.parser import ConfProblem, settings_of, version_of, without_bom
from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.corosync_conf.this_host import KEPT_INFIX, is_listed, missing_on_host, read_conf
from pmxcfs.core.host.children import prefetch
from pmxcfs.core.host.files import is_read_only, write_atomically
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.corosync.handle import call_with_late_warning, in_worker
from pmxcfs.daemon.loop.coroutines import Future

log = get_logger("dcdb")

CALLER_S_MAX = 10.0
"""How long a program that has changed corosync.conf waits for corosync to reload it. Meanwhile the
kernel keeps the mount's root directory locked.
"""

RELOAD_COMMAND = ("corosync-cfgtool", "-R")
RELOAD_DELAY_S = 1.0
"""The delay before the cluster-wide reload, so that all nodes can first write corosync.conf."""

WRITE_S_MAX = 10.0
"""How long a write may take before a warning is logged. Newer configurations wait for it."""

RELOAD_S_MAX = 30.0

FINISH_S_MAX = 3.0
"""How long writing and reloading corosync.conf may continue after the daemon was told to stop."""

RECHECK_PERIOD_S = 2.0
"""How often to re-check for a key, user or directory that a configuration needs on this host."""

MODE = 0o644

CHUNK_PAUSE_S_MAX = 0.5
"""The longest pause expected between the writes of a program that saves the file in chunks."""


class PublishResult(Enum):
    """The outcome of an attempt to copy corosync.conf from /etc/pve to /etc/corosync.

    Every member except WRITTEN is a reason for not copying. The values are log messages.
    """

    EMPTY = "/etc/pve/corosync.conf is missing or empty"
    SAME = "the host's corosync.conf is up to date"
    BROKEN = "corosync would fail with /etc/pve/corosync.conf: not copying it to /etc/corosync"
    LACKING = (
        "/etc/pve/corosync.conf needs a key file, user or directory that this host lacks: "
        "not copying it to /etc/corosync until the missing item exists"
    )
    NO_VERSION = (
        "config_version is missing or 0 in /etc/pve/corosync.conf: not copying it to /etc/corosync"
    )
    OLDER = "/etc/corosync/corosync.conf is newer than /etc/pve/corosync.conf: not replacing it"
    REMOVED = "/etc/pve/corosync.conf does not list this host: not copying it to /etc/corosync"
    WRITTEN = "wrote corosync's configuration"


def decide_publish(text: bytes, host_text: bytes | None) -> PublishResult:
    """Decide whether /etc/pve/corosync.conf should replace /etc/corosync/corosync.conf.

    It should if it differs, is valid, and has an equal or higher ``config_version``. A lower
    version is accepted only if corosync would not start with the file in /etc/corosync. A version
    that is missing or 0 is never accepted.

    Args:
        text: the content of /etc/pve/corosync.conf, empty if there is none.
        host_text: the content of the file in /etc/corosync, or None if there is none.

    Returns:
        WRITTEN if the caller should write the file, and otherwise the reason why not.

    Source: docs/formats.md, "Replication".
    """
    if not text:
        return PublishResult.EMPTY
    if text == host_text:
        return PublishResult.SAME
    if problems(text, host_text or b""):
        return PublishResult.BROKEN
    if version_of(text) == 0:
        return PublishResult.NO_VERSION
    if version_of(text) < version_of(host_text or b"") and not problems(host_text or b"", text):
        return PublishResult.OLDER
    return PublishResult.WRITTEN


class Publisher:
    """Keeps the local corosync.conf (``path``) in sync with /etc/pve/corosync.conf."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._last_published: bytes | None = (
            None  # last content from the tree, to detect manual edits
        )
        self._text = b""
        self._notify = False
        self._has_queued = trio.Event()
        self._result: PublishResult | None = None
        self._is_reload_due = False
        self._is_written = trio.Event()
        self._is_written.set()
        self._is_in_effect = trio.Event()
        self._is_in_effect.set()
        self._callers: list[Future[None]] = []
        self._has_callers = trio.Event()

    def put(self, text: bytes, *, notify: bool) -> None:
        """Queue a corosync.conf to be written to the host's file system.

        This replaces any content that is still queued, but does not cancel a corosync reload that
        an earlier call has requested.

        Args:
            text: the content of /etc/pve/corosync.conf, empty if there is none.
            notify: whether to reload corosync, provided that the host already had a corosync.conf.
                Only the node that made the change requests this.
        """
        self._text = text
        self._notify |= notify
        if self._is_written.is_set():
            self._is_written = trio.Event()
        if self._is_in_effect.is_set():
            self._is_in_effect = trio.Event()
        self._has_queued.set()

    def in_effect(self) -> Future[None]:
        """Return a future that completes once the latest queued corosync.conf has been handled.

        Handled means either rejected, or written to the host and, if requested, reloaded by
        corosync. The future completes after ``CALLER_S_MAX`` seconds at the latest.
        """
        caller: Future[None] = Future()
        self._callers.append(caller)
        self._has_callers.set()
        return caller

    async def settled(self) -> None:
        """Wait until the latest queued corosync.conf has been written to the host or rejected."""
        await self._is_written.wait()

    async def run(self) -> None:
        """Write each corosync.conf queued by ``put`` to the host, until cancelled.

        A pending corosync reload is completed despite cancellation. Otherwise it would never
        happen: after a restart, the daemon finds the host's file up to date and does not reload.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._answer_callers)
            while True:
                await self._wait_for_queued()
                notify, self._notify, self._has_queued = self._notify, False, trio.Event()
                async with _finish_despite_cancel(FINISH_S_MAX if notify else 0.0):
                    await self._publish(self._text, notify=notify)
                self._note_written(is_reload_due=False)

    async def _wait_for_queued(self) -> None:
        """Wait until a corosync.conf is queued for writing.

        If the last configuration was not written because this host lacks a key, user or directory,
        or because its file is read-only, check periodically, and queue it again once that is over.
        """
        while self._result is PublishResult.LACKING:
            if await self._is_superseded_within(RECHECK_PERIOD_S):
                return
            if not await in_worker(self._has_missing_requirements, self._text):
                self.put(self._text, notify=True)
        await self._has_queued.wait()

    def _is_read_only(self) -> bool:
        return is_read_only(self._path.parent) or is_read_only(self._path)

    def _has_missing_requirements(self, text: bytes) -> bool:
        if self._is_read_only():
            return True
        return bool(missing_on_host(without_bom(text), self._path.parent, read_conf(self._path)))

    async def _answer_callers(self) -> None:
        while True:
            await self._has_callers.wait()
            with trio.move_on_after(CALLER_S_MAX):
                await self._is_in_effect.wait()
            callers, self._callers, self._has_callers = self._callers, [], trio.Event()
            for caller in callers:
                caller.set(None)

    async def _publish(self, text: bytes, *, notify: bool) -> None:
        """Write ``text`` to the host's corosync.conf, unless ``text`` is outdated or unusable.

        If ``notify`` is set, make corosync reload on all nodes afterwards. A program may write
        corosync.conf in chunks, so if newer content arrives within ``RELOAD_DELAY_S``, the reload
        is deferred until that content has been written.
        """
        self._result = None
        try:
            verdict, old_text, reason = await in_worker(
                call_with_late_warning,
                partial(self._write_if_newer, text),
                WRITE_S_MAX,
                self._warn_late,
            )
        except OSError as error:
            log.warning(
                "cannot write corosync's configuration", path=str(self._path), error=str(error)
            )
            if await in_worker(self._is_read_only):
                self._result = PublishResult.LACKING
            return
        self._result = verdict
        if (
            notify
            and _describes_cluster(old_text)
            and verdict in (PublishResult.WRITTEN, PublishResult.REMOVED)
        ):
            self._is_reload_due = True
        self._note_written(is_reload_due=self._is_reload_due)
        if verdict is PublishResult.BROKEN and await self._is_superseded_within(CHUNK_PAUSE_S_MAX):
            return  # it was only the first part of a file that is written in chunks
        versions = {"tree_version": version_of(text), "host_version": version_of(old_text)}
        if verdict is PublishResult.WRITTEN:
            log.info(verdict.value, path=str(self._path), **versions)
        elif verdict in (PublishResult.BROKEN, PublishResult.LACKING):
            log.warning(verdict.value, reason=str(reason), **versions)
        elif verdict not in (PublishResult.EMPTY, PublishResult.SAME):
            log.warning(verdict.value, **versions)
        if self._is_reload_due and not await self._is_superseded_within(RELOAD_DELAY_S):
            self._is_reload_due = False
            await in_worker(_reload)

    async def _is_superseded_within(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for a newer configuration; return whether one has arrived."""
        with trio.move_on_after(seconds):
            await self._has_queued.wait()
        return self._has_queued.is_set()

    def _note_written(self, *, is_reload_due: bool) -> None:
        if not self._has_queued.is_set():
            self._is_written.set()
            if not is_reload_due:
                self._is_in_effect.set()

    def _warn_late(self) -> None:
        log.warning(
            "writing corosync.conf is taking too long because the disk is slow",
            path=str(self._path),
            waited_s=WRITE_S_MAX,
        )

    def _write_if_newer(self, text: bytes) -> tuple[PublishResult, bytes, ConfProblem | None]:
        """Write the host's corosync.conf, unless the new content is older or unusable on this host.

        Return the outcome, the previous content of the host's file, and the validation problem, if
        any.
        """
        text = without_bom(text)
        try:
            host_text = self._path.read_bytes()
        except FileNotFoundError:
            host_text = b""
        verdict = decide_publish(text, host_text)
        reason = problems(text, host_text)[0] if verdict is PublishResult.BROKEN else None
        if verdict is PublishResult.WRITTEN and not is_listed(text):
            verdict = PublishResult.REMOVED
        elif verdict is PublishResult.WRITTEN and _describes_cluster(host_text):
            reason = next(iter(missing_on_host(text, self._path.parent, host_text)), None)
            verdict = verdict if reason is None else PublishResult.LACKING
        if verdict is PublishResult.WRITTEN:
            if host_text and host_text != self._last_published:
                self._back_up(host_text, text)
            write_atomically(self._path, text, MODE)
        if verdict in (PublishResult.WRITTEN, PublishResult.SAME):
            self._last_published = text
        return verdict, host_text, reason

    def _back_up(self, host_text: bytes, text: bytes) -> None:
        """Back up the host's corosync.conf before replacing it, as it may have manual edits."""
        moment = time.strftime("%Y%m%d-%H%M%S")
        kept = self._path.with_name(f"{self._path.name}{KEPT_INFIX}{moment}")
        write_atomically(kept, host_text, MODE)
        report = log.warning if version_of(host_text) >= version_of(text) else log.info
        report(
            "the host's corosync.conf differed from the cluster's: replaced it, and saved a backup",
            kept=str(kept),
            tree_version=version_of(text),
            host_version=version_of(host_text),
        )


def _describes_cluster(host_text: bytes) -> bool:
    """Whether the host's corosync.conf is neither empty nor Debian's default sample file."""
    return bool(host_text) and not settings_of(host_text).is_sample


@asynccontextmanager
async def _finish_despite_cancel(within_s: float) -> AsyncIterator[None]:
    """Let the ``with`` block run for up to ``within_s`` more seconds if its task is cancelled."""

    async def set_deadline() -> None:
        try:
            await trio.sleep_forever()
        finally:
            scope.deadline = trio.current_time() + within_s

    async with trio.open_nursery() as nursery:
        with trio.CancelScope(shield=within_s > 0) as scope:
            nursery.start_soon(set_deadline)
            yield
        nursery.cancel_scope.cancel()


def _reload() -> None:
    """Make corosync on all nodes reload its configuration; kill the command if it hangs."""
    prefetch(RELOAD_COMMAND[0])
    try:
        completed = subprocess.run(
            RELOAD_COMMAND, check=False, capture_output=True, timeout=RELOAD_S_MAX
        )
    except subprocess.TimeoutExpired:
        log.warning(
            "timed out waiting for corosync to reload its configuration", waited_s=RELOAD_S_MAX
        )
    except OSError as error:
        log.warning("cannot make corosync reload", command=RELOAD_COMMAND[0], error=str(error))
    else:
        # In corosync 3.1.9 the tool exits with 0 even if the reload is refused, but omits "Done".
        if completed.returncode or b"Done" not in completed.stdout:
            output = (completed.stdout + completed.stderr).decode(errors="replace").strip()
            log.warning("corosync did not reload", status=completed.returncode, output=output)
