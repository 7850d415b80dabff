"""``repair`` and ``import`` keep every guest of their input, or name it."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pmxcfs.core.storage.database import Database
from pmxcfs.tools.offline import snapshots
from tests.support.command_line import CommandLine
from tests.support.guest_inputs import assert_accounted_for, convert

pytestmark = pytest.mark.tier("ci")


@settings(
    max_examples=60,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(random=st.randoms(use_true_random=True))
def test_every_guest_is_in_the_guest_list_or_in_the_report(monkeypatch, capsys, random):
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "new.db")
        vmids, output = convert(CommandLine(monkeypatch, capsys), random, Path(directory), target)
        with closing(Database.open(target, now_s=0)) as database:
            memdb = database.load_memdb(now_s=0)
    assert_accounted_for(vmids, {guest.vmid for guest in memdb.guests}, output)
    behind_links = map(memdb.tree.find, (b"local", b"lxc", b"qemu-server"))
    assert not any(entry and entry.is_directory for entry in behind_links)
