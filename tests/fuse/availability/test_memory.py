"""The daemon and its IPC proxy stay in memory, so that a page fault never waits for a disk."""

import re
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually

from pmxcfs.daemon.ipc.protocol import RequestId
from pmxcfs.tools.system.client import ask
from tests.fuse.service import Service
from tests.support.daemon_tools import connect, proxy_of
from tests.support.polling import until

MAPPING = re.compile(
    r"^\w+-\w+ (?P<mode>\S+) \S+ \S+ \d+ *(?P<name>[^\n]*)\nSize: +(?P<size>\d+)"
    r".*?^Rss: +(?P<resident>\d+).*?^VmFlags:(?P<flags>[^\n]*)",
    re.MULTILINE | re.DOTALL,
)


@pytest.fixture
def service(tmp_path):
    service = Service(tmp_path)
    yield service
    service.kill()
    service.detach()
    service.close()


def grow(daemon):
    for number in range(16):
        (daemon.mountpoint / str(number)).write_bytes(bytes(2**20))
    assert connect(daemon).ask(RequestId.GET_VERSION)[0] == 0


@pytest.mark.needs("mlock")
def test_all_code_is_resident_and_no_page_can_be_evicted(service):
    service.start("-l")
    grow(service)
    for pid in (service.pid, proxy_of(service)):
        found = MAPPING.finditer(Path(f"/proc/{pid}/smaps").read_text())
        mappings = [each for each in found if not each["name"].startswith("[v")]  # the kernel's
        assert [each["name"] for each in mappings if " lo " not in each["flags"]] == []
        code = [each for each in mappings if "x" in each["mode"] and each["name"]]
        assert code
        assert [each["name"] for each in code if each["resident"] != each["size"]] == []
        # Unused pages, such as most of each thread's stack, take no memory.
        assert sum(int(each["resident"]) for each in mappings) < 160 * 1024


def test_the_daemon_serves_metrics_without_loading_tls(service):
    service.start("-l")
    assert "pmxcfs_" in ask(service.run_dir, "metrics")["metrics"]
    maps = Path(f"/proc/{service.pid}/maps").read_text()
    assert "libssl" not in maps
    assert "libcrypto" not in maps


def test_without_the_capability_the_daemon_says_so_and_outgrows_its_limit(new_daemon):
    daemon = new_daemon()
    daemon.start(
        "-l", through=["prlimit", "--memlock=65536", "setpriv", "--bounding-set=-ipc_lock"]
    )
    grow(daemon)
    until(lambda: any("give it CAP_IPC_LOCK" in line for line in daemon.log))
    assert daemon.complaints == []


@pytest.mark.needs("mlock")
def test_the_memory_of_removed_files_comes_back_and_the_rest_stays_locked(service):
    def mib(name):
        return int(re.search(rf"{name}:\s*(\d+)", status.read_text())[1]) // 1024

    service.start("-l", "--history=0")
    status = Path(f"/proc/{service.pid}/status")
    before_mib = mib("VmRSS")
    for number in range(100):
        (service.mountpoint / str(number)).write_bytes(bytes(2**20 - number))
        (service.mountpoint / f"small{number}").write_bytes(bytes(20_000))
    for number in range(99):
        (service.mountpoint / str(number)).unlink()
    eventually(lambda: mib("VmRSS") < min(before_mib + 70, mib("VmLck")), within_s=100)
