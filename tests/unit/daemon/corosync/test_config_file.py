"""The host's corosync.conf is replaced atomically when the tree has a newer version."""

import os
import stat
import threading
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.corosync_conf.parser import version_of
from pmxcfs.core.host.files import write_atomically
from pmxcfs.daemon.corosync import config_file as host_config
from pmxcfs.daemon.corosync.config_file import Publisher, PublishResult, decide_publish
from tests.support.log_capture import capture_logs
from tests.support.polling import until_async

HOST = os.uname().nodename
TEXT = """totem {{
  version: 2
  config_version: {version}
}}
nodelist {{
  node {{
    name: {host}
    nodeid: 1
    ring0_addr: 10.97.0.1
  }}
}}
quorum {{
  provider: corosync_votequorum
}}
{extra}"""


def conf(version, extra="", host=HOST):
    return TEXT.format(version=version, extra=extra, host=host).encode()


@pytest.mark.parametrize(
    ("text", "version"),
    [
        (conf(7), 7),
        (b"# copied, with config_version: 40\n" + conf(7), 7),
        (conf(7, "totem {\n  config_version: 9\n}"), 9),  # corosync uses the last value
        (conf(7, "logging {\n  config_version: 9\n}"), 7),
        (b"totem {\n  version: 2\n}", 0),
        (b"", 0),
        (conf(7)[:-3], 7),
        (b"\xef\xbb\xbf" + conf(7), 7),
    ],
)
def test_version_is_parsed_like_corosync(text, version):
    assert version_of(text) == version


@pytest.mark.parametrize(
    ("text", "host_text", "verdict"),
    [
        (b"", conf(1), PublishResult.EMPTY),
        (conf(0), None, PublishResult.NO_VERSION),
        (conf(2), conf(2), PublishResult.SAME),
        (conf(2), conf(3), PublishResult.OLDER),
        (conf(2), conf(2, "# changed"), PublishResult.WRITTEN),
        (conf(3), conf(2), PublishResult.WRITTEN),
        (conf(10), conf(9), PublishResult.WRITTEN),
        (conf(1), None, PublishResult.WRITTEN),
        (conf(1), b"", PublishResult.WRITTEN),
        # corosync cannot start with this file.
        (conf(1), conf(2, "nonsense"), PublishResult.WRITTEN),
        (conf(3)[:-3], conf(2), PublishResult.BROKEN),
        (conf(3, "nonsense"), None, PublishResult.BROKEN),
        (conf(1, "nonsense"), conf(1, "nonsense"), PublishResult.SAME),
        (b"totem {\n  version: 2\n  config_version: 3\n}", conf(2), PublishResult.BROKEN),
    ],
)
def test_verdict_for_each_pair_of_tree_and_host_configuration(text, host_text, verdict):
    assert decide_publish(text, host_text) is verdict


def kept_beside(path):
    return [*path.parent.glob("corosync.conf.replaced-*")]


@pytest.fixture
def host_path(tmp_path):
    return tmp_path / "corosync.conf"


@pytest.fixture(autouse=True)
def reload_with(monkeypatch, tmp_path):
    """Return a function that sets the reload command. The default only records that it ran."""

    def use(*command):
        monkeypatch.setattr(host_config, "RELOAD_COMMAND", command)

    monkeypatch.setattr(host_config, "RELOAD_DELAY_S", 0)
    monkeypatch.setattr(host_config, "CHUNK_PAUSE_S_MAX", 0)
    use("/bin/sh", "-c", f"echo reload >> {tmp_path}/reloads; echo Done.")
    return use


def reloads(host_path):
    noted = host_path.with_name("reloads")
    return len(noted.read_text().splitlines()) if noted.exists() else 0


@pytest.fixture
async def publisher(nursery, host_path):
    publisher = Publisher(host_path)
    nursery.start_soon(publisher.run)
    return publisher


async def publish(publisher, text, *, notify=True):
    """Publish a configuration; return what was logged until the publisher was idle again."""
    with capture_logs() as lines:
        publisher.put(text, notify=notify)
        await publisher.in_effect()
        await wait_all_tasks_blocked(cushion=0.01)
    return lines


class SlowDisk:
    """Blocks each write of the host's corosync.conf until the test releases it."""

    def __init__(self):
        self.texts = []
        self.may_go_on = threading.Semaphore(0)
        self._has_begun = trio.Semaphore(0)
        self._token = trio.lowlevel.current_trio_token()

    def write(self, path, text, mode):
        if path.name == "corosync.conf":
            self.texts.append(text)
            self._token.run_sync_soon(self._has_begun.release)
            assert self.may_go_on.acquire(timeout=20)
        write_atomically(path, text, mode)

    async def begun(self):
        await self._has_begun.acquire()


@pytest.fixture
async def disk(monkeypatch):
    disk = SlowDisk()
    monkeypatch.setattr(host_config, "write_atomically", disk.write)
    return disk


@pytest.mark.parametrize(
    ("host_text", "text", "notify", "is_written", "reload_count", "words"),
    [
        (conf(1), conf(2), True, True, 1, "wrote"),
        (conf(1), conf(2), False, True, 0, "wrote"),  # another node made the change
        (None, conf(2), True, True, 0, "wrote"),  # corosync does not run yet
        (conf(3), conf(2), True, False, 0, "'host_version': 3"),
        (conf(1), conf(2, "logging {"), True, False, 0, "`logging` is not closed"),
        (conf(1), conf(2, host="other"), True, False, 1, "does not list this host"),
    ],
)
async def test_corosync_reloads_once_and_only_for_a_new_local_change(
    publisher, host_path, host_text, text, notify, is_written, reload_count, words
):
    if host_text is not None:
        host_path.write_bytes(host_text)
    lines = await publish(publisher, text, notify=notify)
    assert host_path.read_bytes() == (text if is_written else host_text)
    assert reloads(host_path) == reload_count
    assert words in str(lines)
    assert "reload" not in str([line["event"] for line in lines])


async def test_startup_waits_for_the_write_but_not_for_the_reload(
    nursery, host_path, disk, monkeypatch
):
    monkeypatch.setattr(host_config, "RELOAD_DELAY_S", 1000)
    monkeypatch.setattr(host_config, "FINISH_S_MAX", 0)
    host_path.write_bytes(conf(1))
    publisher = Publisher(host_path)
    publisher.put(conf(2), notify=True)
    nursery.start_soon(publisher.run)
    await disk.begun()
    with trio.move_on_after(0.01) as scope:
        await publisher.settled()
    assert scope.cancelled_caught
    disk.may_go_on.release()
    with trio.fail_after(20):
        await publisher.settled()
    assert (host_path.read_bytes(), reloads(host_path)) == (conf(2), 0)


async def test_pending_versions_are_coalesced_during_a_write(publisher, host_path, disk):
    publisher.put(conf(1), notify=False)
    await disk.begun()
    for version, notify in ((2, True), (3, False), (4, False)):
        publisher.put(conf(version), notify=notify)
    disk.may_go_on.release(2)
    await publisher.in_effect()
    assert disk.texts == [conf(1), conf(4)]
    assert reloads(host_path) == 1


@pytest.mark.parametrize("last", [conf(3), conf(3, "nonsense")])
async def test_pending_newer_version_inherits_the_reload(publisher, host_path, disk, last):
    host_path.write_bytes(conf(1))
    publisher.put(conf(2), notify=True)
    await disk.begun()
    publisher.put(last, notify=False)
    disk.may_go_on.release()
    if last == conf(3):
        await disk.begun()
        assert reloads(host_path) == 0
        disk.may_go_on.release()
    await publisher.in_effect()
    assert reloads(host_path) == 1


async def test_configuration_written_in_chunks_is_not_reported_as_invalid(publisher, monkeypatch):
    monkeypatch.setattr(host_config, "CHUNK_PAUSE_S_MAX", 1000)
    monkeypatch.setattr(host_config, "CALLER_S_MAX", 1000)
    with trio.fail_after(20):  # the writer must not wait for its own next write
        assert await publish(publisher, conf(2)[:50]) == []
        lines = await publish(publisher, conf(2))
    assert [line["event"] for line in lines] == ["wrote corosync's configuration"]


@pytest.mark.parametrize(
    ("notify", "takes_s", "waited_s"), [(True, 3, 3), (False, 3, 0), (True, 999, 10)]
)
async def test_caller_waits_only_for_a_reload_and_with_a_timeout(
    autojump_clock, publisher, host_path, monkeypatch, notify, takes_s, waited_s
):
    async def without_thread(call, *arguments):  # the mock clock would jump during a thread
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    monkeypatch.setattr(host_config, "in_worker", without_thread)
    monkeypatch.setattr(host_config, "RELOAD_DELAY_S", takes_s)
    host_path.write_bytes(conf(1))
    publisher.put(conf(2), notify=notify)
    await publisher.in_effect()
    assert trio.current_time() == waited_s


async def test_manually_edited_host_file_is_backed_up(publisher, host_path):
    by_hand = conf(1, "# by hand")
    host_path.write_bytes(by_hand)
    lines = await publish(publisher, conf(1))
    lines += await publish(publisher, conf(2))  # the old file came from the tree: no backup
    [kept] = kept_beside(host_path)
    assert kept.read_bytes() == by_hand
    assert [line["kept"] for line in lines if line["log_level"] == "warning"] == [str(kept)]


async def stop_while_writing(host_path, disk):
    """Cancel a publisher while it replaces version 1 by version 2, and wait for its end."""
    host_path.write_bytes(conf(1))
    publisher = Publisher(host_path)
    publisher.put(conf(2), notify=True)
    async with trio.open_nursery() as daemon:
        daemon.start_soon(publisher.run)
        await disk.begun()
        daemon.cancel_scope.cancel()
        disk.may_go_on.release()


async def test_corosync_is_reloaded_even_during_daemon_shutdown(host_path, disk, monkeypatch):
    """The next start would find the host's file up to date, and skip the reload."""
    monkeypatch.setattr(host_config, "RELOAD_DELAY_S", 0.3)
    await stop_while_writing(host_path, disk)
    assert reloads(host_path) == 1


@pytest.mark.needs("root")
async def test_host_file_is_owned_by_root_and_world_readable(publisher, host_path):
    old_mask = os.umask(0o027)
    try:
        await publish(publisher, conf(1), notify=False)
    finally:
        os.umask(old_mask)
    found = host_path.stat()
    assert (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (0o644, 0, 0)


async def test_file_and_folder_are_synced_in_the_order_that_survives_a_power_cut(
    publisher, monkeypatch
):
    steps = []
    real_sync, real_rename = os.fsync, Path.rename

    def sync(descriptor):
        is_folder = stat.S_ISDIR(os.fstat(descriptor).st_mode)
        steps.append("sync folder" if is_folder else "sync file")
        real_sync(descriptor)

    def rename(path, target):
        steps.append("rename")
        return real_rename(path, target)

    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(Path, "rename", rename)
    await publish(publisher, conf(1), notify=False)
    assert steps == ["sync file", "rename", "sync folder"]


async def test_a_write_that_fails_leaves_the_old_file_and_nothing_else(
    publisher, host_path, monkeypatch
):
    host_path.write_bytes(conf(1))

    def full(descriptor):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    [line] = await publish(publisher, conf(2))
    assert line["event"] == "cannot write corosync's configuration"
    assert host_path.read_bytes() == conf(1)
    assert list(host_path.parent.iterdir()) == [host_path]


@pytest.mark.parametrize("command", ["/bin/false", "/bin/true", "/nonexistent/cfgtool"])
async def test_a_reload_that_fails_is_logged(publisher, host_path, reload_with, command):
    host_path.write_bytes(conf(1))
    reload_with(command)
    last = (await publish(publisher, conf(2)))[-1]
    assert last["event"] in ("corosync did not reload", "cannot make corosync reload")
    assert host_path.read_bytes() == conf(2)


async def test_hung_reload_times_out(publisher, host_path, reload_with, monkeypatch):
    host_path.write_bytes(conf(1))
    monkeypatch.setattr(host_config, "RELOAD_S_MAX", 0.1)
    reload_with("/bin/sleep", "1000")
    last = (await publish(publisher, conf(2)))[-1]
    assert last["event"] == "timed out waiting for corosync to reload its configuration"


async def test_hung_reload_does_not_delay_shutdown(
    host_path, disk, reload_with, tmp_path, monkeypatch
):
    lasts = tmp_path / "lasts"
    lasts.touch()
    reload_with("/bin/sh", "-c", f"while test -e {lasts}; do sleep 0.05; done; echo Done.")
    monkeypatch.setattr(host_config, "FINISH_S_MAX", 1.0)
    began_s = trio.current_time()
    await stop_while_writing(host_path, disk)
    lasts.unlink()
    assert trio.current_time() - began_s < 20
    assert host_path.read_bytes() == conf(2)


async def test_byte_order_mark_is_stripped_from_the_host_file(publisher, host_path):
    text = b"\xef\xbb\xbf" + conf(3)
    await publish(publisher, text, notify=False)
    assert host_path.read_bytes() == conf(3)
    assert await publish(publisher, text, notify=False) == [], "it is not written again"


async def test_utf_16_configuration_is_refused_with_that_reason(publisher, host_path):
    [line] = await publish(publisher, conf(3).decode().encode("utf-16"))
    assert "UTF-16" in line["reason"]
    assert not host_path.exists()


async def test_configuration_is_not_installed_while_the_host_lacks_a_prerequisite(
    publisher, host_path, tmp_path
):
    host_path.write_bytes(conf(1))
    for text, lack in (
        (conf(2, f"logging {{\n  logfile: {tmp_path}/nowhere/log\n}}"), "cannot write its log"),
        (conf(2, f"logging {{\n  logfile: {tmp_path}\n}}"), "cannot write its log"),
        (conf(2, "totem {\n  secauth: on\n}"), "has no key"),
    ):
        [line] = await publish(publisher, text)
        assert lack in line["reason"]
        assert host_path.read_bytes() == conf(1)
    (tmp_path / "authkey").write_bytes(bytes(128))
    await publish(publisher, text)
    assert (host_path.read_bytes(), reloads(host_path)) == (text, 1)


async def test_configuration_is_installed_once_the_host_has_the_authkey(
    host_path, tmp_path, monkeypatch, publisher
):
    monkeypatch.setattr(host_config, "RECHECK_PERIOD_S", 0.2)  # `publish` needs an idle moment
    host_path.write_bytes(conf(1))
    text = conf(2, "totem {\n  secauth: on\n}")
    await publish(publisher, text)
    assert host_path.read_bytes() == conf(1)
    (tmp_path / "authkey").write_bytes(bytes(128))
    with trio.fail_after(20):
        await until_async(lambda: reloads(host_path))
    assert host_path.read_bytes() == text


async def test_debians_sample_is_replaced_even_without_the_key(publisher, host_path):
    host_path.write_bytes(conf(0).replace(b"10.97.0.1", b"127.0.0.1"))
    text = conf(2, "totem {\n  secauth: on\n}")
    await publish(publisher, text)
    assert (host_path.read_bytes(), reloads(host_path)) == (text, 0)
