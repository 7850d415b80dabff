"""The list of all suites: which ones CI and the release check run, and in which order.

As a program, this answers the questions of .ci/run:

    suites.py stages         the names of CI's stages
    suites.py lanes          the stages of a whole run, with a line for each lane
    suites.py steps STAGE    the commands of a stage

Only the standard library is used, since the release check runs before ``make setup``.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from itertools import permutations
from pathlib import Path

PATIENCE = "PMXCFS_LAB_PATIENCE"


@dataclass(frozen=True)
class Need:
    """Something that a suite cannot install by itself."""

    description: str
    is_met: Callable[[], bool]
    variable: str = ""

    def identity(self) -> str:
        """Return a text that changes when a part of Proxmox VE is replaced."""
        value = os.environ.get(self.variable, "")
        is_path = bool(value) and Path(value).exists()
        return f"{value} {Path(value).stat().st_mtime_ns}" if is_path else value


def outside(variable: str, name: str, content: str = "") -> Need:
    """Return the need for a part that the Makefile finds in the folder ``OUTSIDE``."""

    def is_met() -> bool:
        value = os.environ.get(variable, "")
        return bool(value) and (not content or Path(value, content).exists())

    return Need(f"OUTSIDE/{name}, or {variable}", is_met, variable)


PERL_PROBE = "use PVE::CLI::qm; use PVE::CLI::pvecm; use PVE::CLI::ha_manager; use PVE::Jobs"


@cache
def perl_modules_load() -> bool:
    """Return whether this machine has all that Proxmox's modules use. Their absence is ``PERL``."""
    command = ["perl", "-I", os.environ.get("PVE_PERL_LIB", ""), "-e", PERL_PROBE]
    return not PERL.is_met() or subprocess.call(command, stderr=subprocess.DEVNULL) == 0


ROOT = Need("root", lambda: os.geteuid() == 0)
ACTIONLINT = Need(
    "actionlint, or micromamba to fetch it",
    lambda: any(map(shutil.which, ("actionlint", "micromamba"))),
)
MICROMAMBA = Need("micromamba, to fetch other Pythons", lambda: bool(shutil.which("micromamba")))
SSHD = Need("sshd, from the package openssh-server", lambda: bool(shutil.which("sshd")))
C_DAEMON = outside("PMXCFS_REFERENCE", "pmxcfs", ".")
PERL = outside("PVE_PERL_LIB", "perl", "auto/PVE/IPCC/IPCC.so")
PERL_DEPENDENCIES = Need(
    f"the module that `perl -I OUTSIDE/perl -e '{PERL_PROBE}'` cannot load", perl_modules_load
)
PACKAGES = outside("PVE_PACKAGES", "packages", "bookworm")
COLLECTION = outside("PVE_COLLECTION", "collection", "galaxy.yml")
IMAGE = outside("PVE_IMAGE", "image")  # the variable may name an image of the lab's store
HA_IMAGE = outside("PVE_HA_IMAGE", "ha-image")


class Network(Enum):
    """What a suite has to do with the host's network. These two must not run side by side."""

    CHANGES = auto()  # Docker adds a bridge and firewall rules
    WATCHES = auto()  # its tests check that a lab leaves the network as it is


@dataclass(frozen=True)
class Suite:
    """A step of CI, or a row of the release check's table.

    Attributes:
        command: without quoting. It takes make's variables as further arguments.
        always: the variables for a suite that is only a part of its make target.
        shorter: further variables, unless everything runs. They are appended to ``always``.
        is_resumable: it is a single run of pytest, so that a test's name identifies its result.
        may_skip: some of its tests cannot run in it, whatever this machine has.
    """

    command: str
    needs: tuple[Need, ...] = (ROOT,)
    always: Mapping[str, str] = field(default_factory=dict)
    shorter: Mapping[str, str] = field(default_factory=dict)
    is_resumable: bool = False
    may_skip: bool = False
    network: Network | None = None

    def argv(self, *, is_whole: bool) -> list[str]:
        """Return the command with its variables."""
        variables = dict(self.always)
        if not is_whole:
            for name, value in self.shorter.items():
                variables[name] = f"{variables.get(name, '')} {value}".strip()
        return [*self.command.split(), *map("=".join, variables.items())]

    def conditions(self) -> str:
        """Return a hash of what a result depends on outside the checkout."""
        conditions = [os.environ.get(PATIENCE), *(need.identity() for need in self.needs)]
        return hashlib.sha256(repr(conditions).encode()).hexdigest()[:8]

    def missing(self) -> list[str]:
        """Return the descriptions of the needs that this machine does not meet."""
        return [need.description for need in self.needs if not need.is_met()]


WITH_C = (ROOT, C_DAEMON)
WITH_PERL = (PERL, PERL_DEPENDENCIES)
BEYOND_CI = {"ARGS": "--pairwise --tier=release"}
UPGRADES = "test_upgrading or test_in_a_cluster"

ORACLE_SEED = "31001"
"""The first history of the restore oracle. It is fixed, so that a second run finds the same faults.

Add 1000 after each release, so that the next one is tested with new histories.
"""

PRIVATE_MOUNTS = "unshare --mount"
"""A lab that starts in another lane would keep alive the mounts that a suite unmounts."""

CI_STAGES = {
    "bare": [Suite("make suite SUITE=bare-test-quick")],
    "checks": [
        Suite("nice make check"),
        Suite("make alerts-test"),
        Suite("make suite SUITE=vagrant-validate"),
        Suite("make report-test"),
        Suite("make site-test"),
    ],
    "containers": [Suite("make suite SUITE=e2e-containers", network=Network.CHANGES)],
    "e2e": [Suite("make e2e-compiled", network=Network.WATCHES)],
    "lab": [Suite("make example"), Suite("lab/ci-job.sh")],
    "machines": [Suite("make suite SUITE=e2e-machines")],
    "package": [Suite("make suite SUITE=deb-test-quick")],
    "tests": [Suite(f"{PRIVATE_MOUNTS} make test-slow")],
}
"""Each stage only needs ``make setup``, and has a job in .github/workflows/ci.yml.

.ci/run itself begins the stage "tests" with ``make test``, so that no mistake here can drop it.
"""

CI_LANES = (
    ["tests", "lab", "package", "machines"],
    ["bare", "e2e", "containers"],
    ["checks"],
)
"""Tests often wait for timeouts, so two cores need two lanes. The checks use the time that is left.

"e2e" and "package" compile the daemon again unless "bare" has built it before.
"""

SUITES = {
    "lint-workflows": Suite("make lint-workflows", (ACTIONLINT,)),
    "ci": Suite(".ci/run", (*WITH_C, *WITH_PERL, PACKAGES)),
    "e2e": Suite(
        "make e2e",
        WITH_C,
        {"ARGS": "-k 'not diagnosis'"},
        BEYOND_CI,
        is_resumable=True,
        network=Network.WATCHES,
    ),
    "e2e-diagnosis": Suite(
        "make e2e", WITH_C, {"ARGS": "-k diagnosis"}, BEYOND_CI, is_resumable=True
    ),
    # Its tests without a layout run in "ci" and "e2e".
    "mixed": Suite(
        "make mixed", WITH_C, shorter={"ARGS": "--pairwise -k theirs_"}, is_resumable=True
    ),
    "dist": Suite("make dist"),
    "deb-test": Suite(
        "make deb-test",
        (*WITH_C, PACKAGES),
        {"ARGS": f"-k 'not ({UPGRADES})'"},
        {"ARGS": "--pairwise"},
        is_resumable=True,
    ),
    "deb-upgrades": Suite(
        "make deb-test",
        WITH_C,
        {"ARGS": f"-k '{UPGRADES}'"},
        {"ARGS": "--pairwise"},
        is_resumable=True,
    ),
    "test-pve": Suite(
        "make test-pve",
        (*WITH_C, *WITH_PERL, IMAGE, COLLECTION, HA_IMAGE, SSHD),
        shorter=BEYOND_CI,
        is_resumable=True,
    ),
    "restore-oracle": Suite(
        "make restore-oracle", (*WITH_C, *WITH_PERL), {"SEED": ORACLE_SEED, "HISTORIES": "100"}
    ),
    "restore-cluster": Suite(
        "make restore-oracle",
        (*WITH_C, *WITH_PERL),
        {"SEED": ORACLE_SEED, "HISTORIES": "6", "NODES": "2"},
    ),
    "container-test": Suite(
        "make container-test",
        always={"ARGS": "-k 'not test_readme.py'"},
        shorter=BEYOND_CI,
        is_resumable=True,
        network=Network.CHANGES,
    ),
    "readme-test": Suite(
        "make readme-test", shorter=BEYOND_CI, is_resumable=True, network=Network.CHANGES
    ),
    "sim": Suite("make sim", (), shorter={"STEPS": "20000"}),
    "outages": Suite("make suite SUITE=outages", WITH_C),
    "operator-model": Suite("make operator-model", WITH_C, shorter={"ROUNDS": "30"}),
    # CI has Python 3.11, and the package for Debian 13 has 3.13.
    "test-versions": Suite(
        f"{PRIVATE_MOUNTS} make test-versions",
        (ROOT, MICROMAMBA),
        shorter={"VERSIONS": "3.14 lowest"},
    ),
    "test-kernels": Suite(
        "make test-kernels BINDINGS=pyfuse3", shorter={"KERNELS": "uml-6.1 uml-newest"}
    ),
    "test-lowlevel": Suite("make test-kernels BINDINGS=lowlevel", shorter={"KERNELS": "uml-6.12"}),
    "test-zfs": Suite("make test-zfs", shorter={"PARTS": "reset pools"}),
    "vagrant-test": Suite("make vagrant-test"),
    # The parts of Proxmox VE are built for amd64.
    "test-arm64": Suite("make test-arm64", may_skip=True),
    "bench-check": Suite("make bench-check", (ROOT, *WITH_PERL)),
}
"""The suites of the release check."""

STAGES = (
    # Builds and simulations use a whole core each. Beside labs they would get a fraction of one.
    [
        ["lint-workflows", "dist"],
        ["test-kernels", "test-lowlevel", "test-versions", "sim", "operator-model"],
    ],
    [["restore-oracle", "restore-cluster"]],  # the first uses two cores
    [
        ["e2e", "outages", "container-test", "readme-test"],
        ["deb-test"],
        ["e2e-diagnosis", "deb-upgrades"],  # by then, deb-test has built the last release
        ["test-pve", "mixed"],
    ],
    [["test-zfs", "vagrant-test"], ["test-arm64"]],  # each emulation uses a whole core
    [["ci"]],
    [["bench-check"]],  # needs an idle machine
)
"""The stages run in this order. The lanes of a stage run side by side.

"dist" builds the packages that the others use. CI comes late, since it has run on every commit and
so is the least likely to find a fault, and since any fix repeats all of it.
"""


def conflicts(lanes: Sequence[Sequence[Suite]]) -> Iterator[tuple[str, str]]:
    """Yield the commands that are in different lanes, but must not run side by side."""
    for one_lane, other_lane in permutations(lanes, 2):
        for changing in (suite for suite in one_lane if suite.network is Network.CHANGES):
            for watching in (suite for suite in other_lane if suite.network is Network.WATCHES):
                yield changing.command, watching.command


def answer(question: Sequence[str]) -> list[str]:
    """Return the lines that answer a question of .ci/run."""
    match question:
        case ["stages"]:
            return sorted(CI_STAGES)
        case ["lanes"]:
            return [" ".join(lane) for lane in CI_LANES]
        case ["steps", stage] if stage in CI_STAGES:
            return [suite.command for suite in CI_STAGES[stage]]
    raise SystemExit(__doc__)


if __name__ == "__main__":
    print(*answer(sys.argv[1:]), sep="\n")
