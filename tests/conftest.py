"""Configuration for all test levels: required capabilities, markers and time limits.

``@pytest.mark.needs("fuse")`` skips a test if the machine lacks the capability. A run that requires
the capability (``--require=root,fuse,corosync``, as in ``make test``) fails instead. In such a run,
any skip that ``needs`` does not explain is a failure too.

``tiers.py`` decides which tests ``make test`` and CI run.
"""

import gc
import os
import random
import shutil
import subprocess
import sys
from functools import cache, partial
from pathlib import Path
from unittest import mock

# The tests are about the daemon as it is shipped. Those of strict labs ask for one.
os.environ.setdefault("PMXCFS_LAB_STRICT", "0")

import pytest
import trio
from pmxcfs_lab.host import container

from pmxcfs.core.pve.files import locks_of
from tests import tiers
from tests.support import left_out, pairwise, repetition, time_limits
from tests.support.cgroups import parent_of_limits
from tests.support.passed_tests import PassedTests
from tests.support.progress import Progress
from tests.support.seeding import SEED, configure_hypothesis

configure_hypothesis()
os.umask(0o022)  # tests of permissions start from files with the usual modes

IN_PROCESS = {"unit", "property", "golden", "sim"}
"""The test levels that need no mount, no corosync and no root."""

CLUSTERS = {"cluster", "e2e", "oracle"}
"""The test levels that start a lab, or several corosync processes."""

LACKS_KEY = pytest.StashKey[bool]()
"""Set on a test that was skipped for a missing capability that the run does not require."""

REQUIRED_KEY = pytest.StashKey[frozenset[str]]()
"""The capabilities that this run requires (``--require``)."""


def _is_root():
    return os.geteuid() == 0


def _is_host_root():
    """Whether this is root outside a user namespace, in which some privileges have no effect."""
    return _is_root() and Path("/proc/self/uid_map").read_text().split() == ["0", "0", "4294967295"]


@cache
def _creates_namespaces():
    """Whether this root may create namespaces and mounts. That of a plain container may not."""
    if not _is_root() or any(container.missing_privileges()) or container.is_pivot_root_refused():
        return False
    attempt = ["unshare", "--fork", "--pid", "--mount-proc", "--net", "true"]
    return subprocess.call(attempt, stderr=subprocess.DEVNULL) == 0


def _mounts_fuse():
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError:
        return False
    return _creates_namespaces()


def _has_corosync():
    return shutil.which("corosync", path="/usr/sbin:/usr/bin:/sbin") is not None


def _has_rrdcached():
    return shutil.which("rrdcached") is not None


def _has_sshd():
    return shutil.which("sshd") is not None


def _has_chromium():
    return shutil.which("chromium") is not None and shutil.which("chromedriver") is not None


def _can_limit_processes():
    parent = parent_of_limits()
    return _is_root() and parent is not None and os.access(parent, os.W_OK)


def _locks_memory():
    """Whether a process may exceed its limit of locked memory, which takes CAP_IPC_LOCK."""
    program = "import ctypes; exit(ctypes.CDLL(None).mlockall(2))"
    return subprocess.call(["prlimit", "--memlock=0", sys.executable, "-c", program]) == 0


def _has_real_time():
    """Whether real-time scheduling is allowed. Some kernels forbid it in containers."""
    return subprocess.call(["chrt", "--rr", "1", "true"], stderr=subprocess.DEVNULL) == 0


def _mounts(kind):
    """Whether a file system of this kind can be created in a file and mounted."""
    has_tools = shutil.which(f"mkfs.{kind}") and Path("/dev/loop-control").exists()
    if not (has_tools and _is_host_root() and _creates_namespaces()):
        return False
    is_loaded = kind in Path("/proc/filesystems").read_text().split()
    return is_loaded or any(Path("/lib/modules", os.uname().release).glob(f"kernel/fs/{kind}"))


def _has_reference():
    return Path(os.environ.get("PMXCFS_REFERENCE", "/nonexistent")).is_file()


def _has_perl_library():
    library = Path(os.environ.get("PVE_PERL_LIB", "/nonexistent"))
    return (library / "auto/PVE/IPCC/IPCC.so").is_file()


def _is_set(variable):
    return bool(os.environ.get(variable))


PROBES = {
    "root": _is_root,
    # Device files, immutable files, and overlays of the host's /etc
    "host-root": _is_host_root,
    "namespaces": _creates_namespaces,
    "fuse": _mounts_fuse,
    "corosync": _has_corosync,
    "rrdcached": _has_rrdcached,
    "sshd": _has_sshd,
    # Control groups that limit the number of processes
    "pids": _can_limit_processes,
    "mlock": _locks_memory,
    # File systems on loop devices
    **{kind: partial(_mounts, kind) for kind in ("ext4", "xfs", "btrfs")},
    "realtime": _has_real_time,
    # A browser, for reports: `make report-test` installs it
    "chromium": _has_chromium,
    # The C daemon, for mixed clusters: PMXCFS_REFERENCE=/path/to/its/pmxcfs
    "reference": _has_reference,
    # Upstream's Perl client, see CONTRIBUTING.md: PVE_PERL_LIB=/path/to/lib
    "perl": _has_perl_library,
    # An image with Proxmox VE, and a checkout of community.proxmox, see CONTRIBUTING.md
    "pve-image": partial(_is_set, "PVE_IMAGE"),
    "pve-collection": partial(_is_set, "PVE_COLLECTION"),
    # An image with Proxmox's HA stack and the C daemon
    "pve-ha-image": partial(_is_set, "PVE_HA_IMAGE"),
    # The packages of the real pve-cluster
    "pve-packages": partial(_is_set, "PVE_PACKAGES"),
    # The private libvirt of ci/libvirt.sh, for `make vagrant-test`
    "libvirt": partial(_is_set, "PMXCFS_PRIVATE_LIBVIRT"),
}


def pytest_addoption(parser, pluginmanager):
    pluginmanager.register(left_out)
    pluginmanager.register(pairwise)
    pluginmanager.register(repetition)
    tiers.add_options(parser)
    parser.addoption(
        "--require",
        default="",
        metavar="NAMES",
        help=f"capabilities that this run requires, separated by commas ({', '.join(PROBES)}); "
        "a test fails instead of being skipped",
    )


def pytest_configure(config):
    config.pluginmanager.register(time_limits)
    config.pluginmanager.register(tiers)
    if record := os.environ.pop("PMXCFS_PASSED_TESTS", None):  # not for a pytest that a test runs
        config.pluginmanager.register(PassedTests(Path(record), config.rootpath))
        config.pluginmanager.register(Progress(config))
    config.addinivalue_line(
        "markers", f"needs(*names): skip without these capabilities ({', '.join(PROBES)})"
    )
    config.addinivalue_line(
        "markers", "machines: builds an image, so CI runs it in `make suite SUITE=e2e-machines`"
    )
    config.addinivalue_line("markers", "unmounts: a test that unmounts a daemon from outside")
    config.addinivalue_line("markers", "in_sequence: needs the state that the test before has left")
    required = frozenset(filter(None, config.getoption("--require").split(",")))
    if unknown := sorted(required - PROBES.keys()):
        raise pytest.UsageError(f"--require: unknown capability {', '.join(unknown)}")
    config.stash[REQUIRED_KEY] = required


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads the groups
def pytest_collection_modifyitems(items):
    """Add the time limit and the pytest-xdist group to each test.

    Mount tests share one worker, as do cluster tests. In parallel they would compete for CPU time
    and miss their deadlines.
    """
    for item in items:
        level = tiers.level_of(item)
        time_limits.set_limit(item, level, tiers.declared_tier(item))
        if level == "cluster":
            item.add_marker(pytest.mark.needs("namespaces"))
        if level not in IN_PROCESS:
            # A starting lab node copies the host's mount table, which would keep this mount alive.
            is_copied = item.get_closest_marker("unmounts") is not None
            group = "clusters" if level in CLUSTERS or is_copied else level
            item.add_marker(pytest.mark.xdist_group(group))


def pytest_collection_finish():
    gc.freeze()  # or each full garbage collection would visit all tests and modules


def pytest_runtest_setup(item):
    is_repeatable = tiers.level_of(item) in IN_PROCESS or tiers.declared_tier(item) == "quick"
    for generator in (random, trio._core._run._r):  # trio's shuffles the tasks that are ready
        generator.seed(f"{SEED} {item.name}" if is_repeatable else None)
    needed = {str(name) for mark in item.iter_markers("needs") for name in mark.args}
    if unknown := sorted(needed - PROBES.keys()):
        pytest.fail(f"needs: unknown capability {', '.join(unknown)}")
    lacking = {name for name in needed if not PROBES[name]()}
    required = item.config.stash[REQUIRED_KEY]
    if promised := sorted(lacking & required):
        pytest.fail(f"this run requires {', '.join(promised)}, which this machine lacks")
    if lacking:
        item.stash[LACKS_KEY] = True
        left_out.note(item, lacking)
        pytest.skip(f"needs {', '.join(sorted(lacking))}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """With ``--require``, turn a skip into a failure unless ``needs`` explains it."""
    report = yield
    is_explained = LACKS_KEY in item.stash or hasattr(report, "wasxfail")
    if report.skipped and not is_explained and item.config.stash[REQUIRED_KEY]:
        reason = call.excinfo.value if call.excinfo else "no reason"
        report.outcome = "failed"
        report.longrepr = f"skipped in a run that allows no skip (--require): {reason}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector,
):
    """With ``--require``, turn a module-level skip into a failure."""
    report = yield
    if report.skipped and collector.config.stash[REQUIRED_KEY]:
        report.outcome = "failed"
        report.longrepr = f"skipped in a run that allows no skip (--require): {report.longrepr}"
    return report


@pytest.fixture(autouse=True)
def own_process_name():
    """A tool that writes renames its process, and the history shows that name as the author."""
    comm = Path("/proc/self/comm")
    name = comm.read_text().rstrip("\n")
    yield
    if comm.read_text().rstrip("\n") != name:
        comm.write_text(name)


@pytest.fixture(autouse=True)
def no_host_locks(request):
    """Keep the tools in this process away from /run/lock, whose files may be another user's."""
    if tiers.level_of(request.node) not in IN_PROCESS:
        yield
        return

    def cluster_locks_of(path):
        return [name for name in locks_of(path) if not name.startswith("/")]

    with mock.patch("pmxcfs.tools.executor.locks.locks_of", cluster_locks_of):
        yield


@pytest.fixture(scope="session", params=["pyfuse3", "lowlevel"])
def binding(request):
    """Run a mount test once with each FUSE binding."""
    return request.param
