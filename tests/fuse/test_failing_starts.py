"""A late startup failure leaves no mount behind, and a minor failure does not stop the start."""

import pytest


def test_a_start_that_fails_after_mounting_leaves_no_mount(new_daemon):
    daemon = new_daemon()
    with pytest.raises(AssertionError, match="cannot create a timer"):
        daemon.start("-l", "--fuse-binding=pyfuse3", through=["prlimit", "--sigpending=0"])
    assert daemon.wait() == 255
    assert not daemon.is_mounted
    assert list(daemon.mountpoint.iterdir()) == []


@pytest.mark.parametrize(
    "path", ["run/status.sock", "run/control.sock", "run.pid", "run/cfs-restart-flag"]
)
def test_mount_works_if_socket_or_pid_file_cannot_be_created(new_daemon, tmp_path, path):
    """As on a host whose /run is full."""
    daemon = new_daemon()
    (tmp_path / path / "something").mkdir(parents=True)
    daemon.start("-l")
    (daemon.mountpoint / "f").write_text("text")
    assert daemon.stop() == 0
    assert any(path in line for line in daemon.complaints)
