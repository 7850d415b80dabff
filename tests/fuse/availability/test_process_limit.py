"""The daemon on a host that has reached its limit of processes."""

import subprocess

import pytest

from tests.support.cgroups import no_more_processes
from tests.support.daemon import WITHIN_S

pytestmark = pytest.mark.needs("pids")


def test_daemon_serves_and_stops_at_the_process_limit(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    with no_more_processes(daemon.pid):
        for text in map(str, range(100)):
            (daemon.mountpoint / "a").write_text(text)
            assert daemon.status()
        assert (daemon.mountpoint / "a").read_text() == "99"
        assert daemon.stop() == 0
    assert not daemon.is_mounted


@pytest.mark.parametrize("threads", [1, 4])
def test_start_at_the_process_limit_reports_the_cause(new_daemon, threads):
    command = ["sh", "-c", 'read line; exec "$@"', "sh", *new_daemon().command, "-l"]
    pipe = subprocess.PIPE
    with (
        subprocess.Popen(command, stdin=pipe, stderr=pipe, text=True) as starting,
        no_more_processes(starting.pid, but=threads),
    ):
        _, told = starting.communicate("\n", timeout=4 * WITHIN_S)
    assert "this host has reached its process limit" in told
    assert "Traceback" not in told
    assert starting.returncode == 255
