"""The host's corosync.conf follows the tree's by version, whole or not at all."""

import os
import stat
from pathlib import Path

import pytest
import trio

from pmxcfs.conf.text import version_of
from pmxcfs.corosync import config_file as host_config
from pmxcfs.corosync.config_file import HostFile, PublishResult, judge
from tests.logs import capture_logs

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
        (conf(7, "totem {\n  config_version: 9\n}"), 9),  # corosync takes the last
        (conf(7, "logging {\n  config_version: 9\n}"), 7),
        (b"totem {\n  version: 2\n}", 0),
        (b"", 0),
        (conf(7)[:-3], 7),
        (b"\xef\xbb\xbf" + conf(7), 7),
    ],
)
def test_the_version_is_the_one_that_corosync_sees(text, version):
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
        (conf(1), conf(2, "nonsense"), PublishResult.WRITTEN),  # with that, corosync does not start
        (conf(3)[:-3], conf(2), PublishResult.BROKEN),
        (conf(3, "nonsense"), None, PublishResult.BROKEN),
        (conf(1, "nonsense"), conf(1, "nonsense"), PublishResult.SAME),
        (b"totem {\n  version: 2\n  config_version: 3\n}", conf(2), PublishResult.BROKEN),
    ],
)
def test_the_rules(text, host_text, verdict):
    assert judge(text, host_text) is verdict


def kept_beside(path):
    return [*path.parent.glob("corosync.conf.replaced-*")]


class Host:
    """A host's file, and whether a newer text is there when it matters."""

    def __init__(self, path, reload=None):
        self.is_outdated = False
        command = reload or ["/bin/echo", "Done"]
        self._file = HostFile(path, reload_command=command, reload_delay_s=0)

    async def publish(self, text, *, notify=True):
        async def is_outdated_within(seconds):
            return self.is_outdated

        return await self._file.publish(text, notify, lambda _: None, is_outdated_within)


@pytest.mark.parametrize(
    ("host_text", "text", "notify", "verdict", "words"),
    [
        (conf(1), conf(2), True, PublishResult.RELOADED, ""),
        (conf(1), conf(2), False, PublishResult.WRITTEN, ""),  # another node made the change
        (None, conf(2), True, PublishResult.WRITTEN, ""),  # corosync does not run yet
        (conf(3), conf(2), True, PublishResult.OLDER, "'host_version': 3"),
        (conf(1), conf(2, "logging {"), True, PublishResult.BROKEN, "`logging` has no end"),
        (conf(1), conf(2, host="other"), True, PublishResult.RELOADED, "does not list this host"),
    ],
)
async def test_corosync_reloads_once_and_only_for_a_new_text_of_ours(
    host_path, reload, host_text, text, notify, verdict, words
):
    if host_text is not None:
        host_path.write_bytes(host_text)
    with capture_logs() as lines:
        assert await Host(host_path, reload).publish(text, notify=notify) is verdict
    is_written = (
        verdict in (PublishResult.RELOADED, PublishResult.WRITTEN) and HOST.encode() in text
    )
    assert host_path.read_bytes() == (text if is_written else host_text)
    assert reloads(host_path) == (verdict is PublishResult.RELOADED)
    assert words in str(lines)


async def test_a_newer_text_that_waits_takes_the_reload_along(host_path, reload):
    for last in (conf(3), conf(3, "nonsense")):  # whatever becomes of it
        host_path.write_bytes(conf(1))
        host = Host(host_path, reload)
        host.is_outdated = True
        before = reloads(host_path)
        assert await host.publish(conf(2)) is PublishResult.RELOAD_OWED
        assert reloads(host_path) == before
        host.is_outdated = False
        assert await host.publish(last, notify=False) is PublishResult.RELOADED
        assert reloads(host_path) == before + 1


async def test_a_text_that_is_written_in_pieces_is_no_broken_one(host_path):
    host = Host(host_path)
    host.is_outdated = True
    with capture_logs() as lines:
        assert await host.publish(conf(2)[:50]) is PublishResult.BROKEN
    assert lines == []


async def test_what_somebody_has_written_on_the_host_is_kept_beside_it(host_path):
    by_hand = conf(1, "# by hand")
    host_path.write_bytes(by_hand)
    host = Host(host_path)
    with capture_logs() as lines:
        await host.publish(conf(1))
        await host.publish(conf(2))  # replaces what came from the tree: nothing to keep
    [kept] = kept_beside(host_path)
    assert kept.read_bytes() == by_hand
    assert [line["kept"] for line in lines if line["log_level"] == "warning"] == [str(kept)]


@pytest.fixture
def host_path(tmp_path):
    return tmp_path / "corosync.conf"


@pytest.fixture
def reload(tmp_path):
    """A command that notes that it ran."""
    return ["/bin/sh", "-c", f"echo reload >> {tmp_path}/reloads; echo Done."]


def reloads(host_path):
    noted = host_path.with_name("reloads")
    return len(noted.read_text().splitlines()) if noted.exists() else 0


def test_corosync_reloads_though_the_daemon_is_stopped_in_that_moment(host_path, reload):
    """The next start would find the same text on the host, and nothing to do."""

    host_path.write_bytes(conf(1))

    async def never(seconds):
        await trio.sleep(seconds)
        return False

    async def stop_while_others_get_time():
        file = HostFile(host_path, reload_command=reload, reload_delay_s=0.3)
        with trio.CancelScope() as daemon:
            await file.publish(conf(2), True, lambda _: daemon.cancel(), never)

    trio.run(stop_while_others_get_time)
    assert reloads(host_path) == 1


@pytest.mark.needs("root")
async def test_the_file_is_roots_and_everybody_may_read_it(host_path):
    old_mask = os.umask(0o027)
    try:
        await Host(host_path).publish(conf(1), notify=False)
    finally:
        os.umask(old_mask)
    found = host_path.stat()
    assert (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (0o644, 0, 0)


async def test_file_and_folder_are_synced_in_the_order_that_survives_a_power_cut(
    host_path, monkeypatch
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
    await Host(host_path).publish(conf(1), notify=False)
    assert steps == ["sync file", "rename", "sync folder"]


async def test_a_write_that_fails_leaves_the_old_file_and_nothing_else(host_path, monkeypatch):
    host_path.write_bytes(conf(1))

    def full(descriptor):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    assert await Host(host_path).publish(conf(2)) is PublishResult.NOT_WRITTEN
    assert host_path.read_bytes() == conf(1)
    assert list(host_path.parent.iterdir()) == [host_path]


@pytest.mark.parametrize("command", [["/bin/false"], ["/bin/true"], ["/nonexistent/cfgtool"]])
async def test_a_reload_that_fails_is_a_verdict(host_path, command):
    host_path.write_bytes(conf(1))
    verdict = await Host(host_path, command).publish(conf(2))
    assert verdict is PublishResult.NOT_RELOADED
    assert host_path.read_bytes() == conf(2)


async def test_a_reload_that_hangs_is_ended(host_path, monkeypatch):
    host_path.write_bytes(conf(1))
    monkeypatch.setattr(host_config, "RELOAD_S_MAX", 0.1)
    command = ["/bin/sleep", "1000"]
    verdict = await Host(host_path, command).publish(conf(2))
    assert verdict is PublishResult.NOT_RELOADED


def test_a_reload_that_hangs_does_not_hold_up_the_end(host_path, tmp_path, monkeypatch):
    lasts = tmp_path / "lasts"
    lasts.touch()

    async def never(seconds):
        await trio.lowlevel.checkpoint()
        return False

    async def stop_once_it_is_written():
        written = trio.Event()
        command = ["/bin/sh", "-c", f"while test -e {lasts}; do sleep 0.05; done"]
        file = HostFile(host_path, reload_command=command, reload_delay_s=0)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(file.publish, conf(2), True, lambda _: written.set(), never)
                await written.wait()
                nursery.cancel_scope.cancel()

    monkeypatch.setattr(host_config, "FINISH_S_MAX", 0.05)
    host_path.write_bytes(conf(1))
    trio.run(stop_once_it_is_written)
    lasts.unlink()  # or its thread would complain during some other test
    assert host_path.read_bytes() == conf(2)


async def test_a_byte_order_mark_is_dropped_on_the_way_to_the_host(host_path):
    host, text = Host(host_path), b"\xef\xbb\xbf" + conf(3)
    assert await host.publish(text, notify=False) is PublishResult.WRITTEN
    assert host_path.read_bytes() == conf(3)
    assert await host.publish(text, notify=False) is PublishResult.SAME


async def test_a_text_in_another_encoding_is_refused_with_that_reason(host_path):
    with capture_logs() as logs:
        text = conf(3).decode().encode("utf-16")
        assert await Host(host_path).publish(text) is PublishResult.BROKEN
    assert "UTF-16" in logs[0]["reason"]


async def test_what_this_host_lacks_keeps_a_text_away_from_it(tmp_path):
    host, path = Host(tmp_path / "corosync.conf"), tmp_path / "corosync.conf"
    path.write_bytes(conf(1))
    key = tmp_path / "authkey"
    for text in (
        conf(2, f"logging {{\n  logfile: {tmp_path}/nowhere/log\n}}"),
        conf(2, f"logging {{\n  logfile: {tmp_path}\n}}"),
        conf(2, "totem {\n  secauth: on\n}"),
    ):
        assert await host.publish(text) is PublishResult.LACKING
        assert path.read_bytes() == conf(1)
    key.write_bytes(bytes(128))
    assert await host.publish(text) is PublishResult.RELOADED
