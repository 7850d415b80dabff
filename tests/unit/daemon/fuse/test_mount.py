"""The preparation of the mount point, on a host that is slow or has a hung mount."""

from pathlib import Path

import pytest
import trio

from pmxcfs.core.host.mountpoint import MountError
from pmxcfs.daemon.fuse import mount


@pytest.mark.parametrize(
    ("is_mounted", "error"), [(False, "has ended"), (True, "is not responding")]
)
async def test_only_an_existing_mount_is_blamed_for_a_slow_preparation(
    is_mounted, error, tmp_path, monkeypatch, autojump_clock
):
    async def in_slow_thread(call, **options):
        await trio.sleep(60)
        raise MountError("the preparation has ended")  # so that nothing is mounted

    monkeypatch.setattr(mount, "in_thread", in_slow_thread)
    with pytest.raises(MountError, match=error):
        async with mount.open_mount(None, Path("/proc") if is_mounted else tmp_path):
            pass
