"""What every level of the tests shares: naming a capability that a test needs.

``@pytest.mark.needs("fuse")`` skips a test where the machine lacks the capability. A run that
promises it (``--require=root,fuse,corosync``, as ``make test`` does) fails instead, and so does
every other skip in such a run: nothing may hide behind one.

``make test`` runs what is marked ``everyday``, ``make test-all`` the rest. Tests that need nothing
but a processor have that mark by themselves, unless they are marked ``slow``.
"""

import os
import random
import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.property.seeding import SEED, configure_hypothesis
from tests.support.cgroups import parent_of_limits

configure_hypothesis()

IN_PROCESS = {"unit", "property", "golden", "sim"}
"""The levels that need nothing but a processor."""

CLUSTERS = {"cluster", "e2e"}
"""Those that run several corosyncs."""

LACKS_KEY = pytest.StashKey[bool]()
"""Set on a test that was skipped because the machine lacks what nobody promised."""

REQUIRED_KEY = pytest.StashKey[frozenset[str]]()
"""What this run promises."""


def _is_root():
    return os.geteuid() == 0


def _opens_fuse():
    try:
        os.close(os.open("/dev/fuse", os.O_RDWR))
    except OSError:
        return False
    return True


def _has_corosync():
    return shutil.which("corosync", path="/usr/sbin:/usr/bin:/sbin") is not None


def _has_rrdcached():
    return shutil.which("rrdcached") is not None


def _has_chromium():
    return shutil.which("chromium") is not None and shutil.which("chromedriver") is not None


def _can_limit_processes():
    return _is_root() and parent_of_limits() is not None


def _mounts(kind):
    """Whether a file system of this kind can be made in a file, and mounted."""
    if not (_is_root() and shutil.which(f"mkfs.{kind}") and Path("/dev/loop-control").exists()):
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
    "fuse": _opens_fuse,
    "corosync": _has_corosync,
    "rrdcached": _has_rrdcached,
    # Control groups that limit the number of processes
    "pids": _can_limit_processes,
    # File systems on loop devices
    **{kind: partial(_mounts, kind) for kind in ("ext4", "xfs", "btrfs")},
    # A browser, for reports: `make report-test` installs it
    "chromium": _has_chromium,
    # The C daemon, for mixed clusters: PMXCFS_REFERENCE=/path/to/its/pmxcfs
    "reference": _has_reference,
    # Upstream's Perl client, see CONTRIBUTING.md: PVE_PERL_LIB=/path/to/lib
    "perl": _has_perl_library,
    # An image with Proxmox VE, and a checkout of community.proxmox, see CONTRIBUTING.md
    "pve-image": partial(_is_set, "PVE_IMAGE"),
    "pve-collection": partial(_is_set, "PVE_COLLECTION"),
    # The private libvirt of ci/libvirt.sh, for `make vagrant-test`
    "libvirt": partial(_is_set, "PMXCFS_PRIVATE_LIBVIRT"),
}


def pytest_addoption(parser):
    parser.addoption(
        "--require",
        default="",
        metavar="NAMES",
        help=f"capabilities this run promises, joined by commas ({', '.join(PROBES)}); "
        "a test that would skip fails",
    )


def pytest_configure(config):
    config.addinivalue_line(
        "markers", f"needs(*names): skip without these capabilities ({', '.join(PROBES)})"
    )
    config.addinivalue_line("markers", "unmounts: a test that unmounts a daemon from outside")
    config.addinivalue_line("markers", "everyday: a test with a mount or a cluster for `make test`")
    config.addinivalue_line("markers", "slow: a test for `make test-all` that needs neither")
    required = frozenset(filter(None, config.getoption("--require").split(",")))
    if unknown := sorted(required - PROBES.keys()):
        raise pytest.UsageError(f"--require: unknown capability {', '.join(unknown)}")
    config.stash[REQUIRED_KEY] = required


@pytest.hookimpl(tryfirst=True)  # before -m chooses
def pytest_collection_modifyitems(items):
    """Mark what is quick for every day; keep mounts together, and clusters, for several workers.

    One after the other they have the processors that their time limits count on.
    """
    here = Path(__file__).parent
    for item in items:
        level = item.path.relative_to(here).parts[0]
        if level in IN_PROCESS and item.get_closest_marker("slow") is None:
            item.add_marker("everyday")
        if level not in IN_PROCESS:
            # A node that starts copies all mounts of the host, and would keep this one.
            is_copied = item.get_closest_marker("unmounts") is not None
            group = "clusters" if level in CLUSTERS or is_copied else level
            item.add_marker(pytest.mark.xdist_group(group))


def pytest_runtest_setup(item):
    is_repeatable = item.get_closest_marker("everyday") is not None
    random.seed(f"{SEED} {item.name}" if is_repeatable else None)
    needed = {str(name) for mark in item.iter_markers("needs") for name in mark.args}
    if unknown := sorted(needed - PROBES.keys()):
        pytest.fail(f"needs: unknown capability {', '.join(unknown)}")
    lacking = {name for name in needed if not PROBES[name]()}
    required = item.config.stash[REQUIRED_KEY]
    if promised := sorted(lacking & required):
        pytest.fail(f"this run requires {', '.join(promised)}, which this machine lacks")
    if lacking:
        item.stash[LACKS_KEY] = True
        pytest.skip(f"needs {', '.join(sorted(lacking))}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Fail a skip in a run that promises something, unless ``needs`` explains it."""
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
    """Fail a module that skips itself as a whole in a run that promises something."""
    report = yield
    if report.skipped and collector.config.stash[REQUIRED_KEY]:
        report.outcome = "failed"
        report.longrepr = f"skipped in a run that allows no skip (--require): {report.longrepr}"
    return report


@pytest.fixture(scope="session", params=["lowlevel", "pyfuse3"])
def binding(request):
    """Run a test once with each binding to the kernel. These are the tests of the mount."""
    return request.param
