"""The cluster id of a standalone daemon."""

import json
import os
import re

import pytest


def test_the_id_is_made_on_request_and_then_lasts_and_is_read_only(new_daemon):
    daemon = new_daemon()
    daemon.start()
    file, other = daemon.mountpoint / "cluster-id", daemon.mountpoint / "other"
    assert not file.exists()
    other.touch()
    seen = set()
    for options in (["--cluster-id"], ["--cluster-id"], []):
        assert daemon.stop() == 0
        daemon.start(*options)
        for change in (
            file.unlink,
            lambda: file.write_text("x"),
            lambda: file.rename(other),
            lambda: other.rename(file),
            lambda: os.utime(file),
        ):
            with pytest.raises(PermissionError):
                change()
        seen.add(file.read_text())
    assert re.fullmatch("[a-z2-7]{20}\n", "".join(seen))
    assert file.stat().st_mode & 0o777 == 0o440
    counters = json.loads((daemon.mountpoint / ".version").read_text())
    assert {"cluster-id", "virtual-guest/used-guest-ids"} <= counters.keys()


def test_forced_local_mode_makes_no_id_for_a_cluster(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "corosync.conf").touch()
    assert daemon.stop() == 0
    daemon.start("-l", "--cluster-id")
    assert not (daemon.mountpoint / "cluster-id").exists()


@pytest.mark.parametrize("remove", [os.unlink, lambda file: file.rename(f"{file}.old")])
def test_a_separated_node_gets_its_own_id_after_a_removal_in_forced_local_mode(new_daemon, remove):
    daemon = new_daemon()
    daemon.start("-l", "--cluster-id")
    file = daemon.mountpoint / "cluster-id"
    old = file.read_text()
    (daemon.mountpoint / "corosync.conf").touch()
    assert daemon.stop() == 0
    daemon.start("-l", "--cluster-id")
    with pytest.raises(PermissionError):
        file.write_text("x")
    (daemon.mountpoint / "corosync.conf").unlink()
    remove(file)
    assert daemon.stop() == 0
    daemon.start("--cluster-id")
    assert file.read_text() not in (old, "")
