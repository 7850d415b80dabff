"""A late startup failure leaves no mount behind, and a minor failure does not stop the start."""

import pytest

OTHER_PYFUSE3 = """
import trio
from pmxcfs.daemon.fuse.pyfuse3_hooks import pyfuse3
real, calls = pyfuse3.main, []

async def main(**limits):
    calls.append(limits)
    {}
    await real(**limits)

pyfuse3.main = main
"""


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            "await pyfuse3.trio.sleep(0)",
            "pyfuse3 .* does not work .*sleep.*--fuse-binding=lowlevel",
        ),
        ("await trio.sleep(0)", "pyfuse3 .* does not work .*--fuse-binding=lowlevel"),
        ("return", "pyfuse3 .* does not work .*--fuse-binding=lowlevel"),
        ("assert len(calls) == 1, 'a late failure'", "a late failure"),
    ],
    ids=["needs more", "uses trio itself", "starts no worker", "fails after the check"],
)
def test_a_start_that_fails_after_mounting_leaves_no_mount(new_daemon, tmp_path, change, message):
    (tmp_path / "sitecustomize.py").write_text(OTHER_PYFUSE3.format(change))
    daemon = new_daemon()
    daemon.environment["PYTHONPATH"] = str(tmp_path)
    with pytest.raises(AssertionError, match=message):
        daemon.start("-l")
    assert daemon.wait() == 255
    assert not daemon.is_mounted
    assert list(daemon.mountpoint.iterdir()) == []


@pytest.mark.parametrize(
    "code",
    ["import sys; sys.modules['pyfuse3'] = None", "import pyfuse3"],
    ids=["missing", "early"],
)
def test_without_a_usable_pyfuse3_the_message_names_the_other_binding(new_daemon, tmp_path, code):
    (tmp_path / "sitecustomize.py").write_text(code)
    daemon = new_daemon()
    daemon.environment["PYTHONPATH"] = str(tmp_path)
    with pytest.raises(AssertionError, match=r"pyfuse3.*--fuse-binding=lowlevel"):
        daemon.start("-l")
    assert daemon.wait() == 255
    assert "Traceback" not in str(daemon.log)
    assert not daemon.is_mounted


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
