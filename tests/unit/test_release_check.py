"""``make release-check`` with the real Makefile and git. A script stands in for the suites."""

import os
import re
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.polling import until

REPOSITORY = Path(__file__).parents[2]
PLAN = runpy.run_path(str(REPOSITORY / "ci/suites.py"))
SUITES = sorted(PLAN["SUITES"])
PARTS = (
    "pmxcfs perl/auto/PVE/IPCC/IPCC.so packages/bookworm collection/galaxy.yml image/etc "
    "ha-image/etc"
)
SUITE = """#!/bin/sh
suite=$(basename "$(readlink /proc/$$/fd/1)" | cut -d. -f1)
echo "$suite" >>build/ran
[ "$suite" != "$TARGET" ] || eval "$ACTION"
"""

pytestmark = [pytest.mark.needs("root"), pytest.mark.tier("ci")]


class Checkout:
    def __init__(self, folder):
        self.folder, self.outside = folder / "checkout", folder / "outside"
        files = {"bin/make": SUITE, "bin/micromamba": "", ".ci/run": SUITE, ".gitignore": "build"}
        files["bin/perl"] = '#!/bin/sh\n[ "$TARGET" != perl ]\n'
        files["bin/sshd"] = ""
        files |= {
            name: (REPOSITORY / name).read_text()
            for name in ("Makefile", "ci/release_check.py", "ci/suites.py")
        }
        files |= {f"../outside/{name}": "" for name in PARTS.split()} | {"build/ran": ""}
        self.folder.mkdir()
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)
            (self.folder / name).chmod(0o755)
        (self.folder / "bin/python3").symlink_to(os.path.realpath(sys.executable))
        self.commit()

    def commit(self):
        line = "git init -q && git add -A && git -c user.name=a -c user.email=a@a commit -qm a"
        subprocess.run(line, shell=True, cwd=self.folder, check=True)

    def start(self, *words, target="", action=""):
        (self.folder / "build/ran").write_text("")
        return subprocess.Popen(
            [shutil.which("make"), "release-check", f"OUTSIDE={self.outside}", *words],
            cwd=self.folder,
            env={"PATH": f"{self.folder}/bin:{os.defpath}", "TARGET": target, "ACTION": action},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def check(self, *words, **script):
        """Return whether the check has passed, and keep its output."""
        with self.start(*words, **script) as process:
            self.output = process.communicate()[0]
        return process.returncode == 0

    @property
    def ran(self):
        return sorted((self.folder / "build/ran").read_text().split())


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_every_suite_is_a_make_target():
    targets = re.findall(r"^([a-z0-9-]+):", (REPOSITORY / "Makefile").read_text(), re.M)
    commands = "\n".join(suite.command for suite in PLAN["SUITES"].values())
    assert set() < set(re.findall(r"make (\S+)", commands)) <= set(targets)


def test_all_suites_run_once_for_each_content(checkout):
    assert checkout.check()
    assert checkout.ran == SUITES
    assert checkout.check()
    assert checkout.ran == []
    (checkout.folder / "new").touch()
    assert not checkout.check()
    assert "git status" in checkout.output
    checkout.commit()
    assert checkout.check()
    assert checkout.ran == SUITES


def test_a_failed_suite_does_not_stop_the_others_and_runs_again(checkout):
    assert not checkout.check(target="sim", action="echo FAILED tests/a.py::b - why; false")
    assert checkout.ran == SUITES
    assert re.search(r"^sim +failed .*sim\.1\.log$", checkout.output, re.M)
    assert checkout.check()
    assert checkout.ran == ["sim"]
    assert re.search(r"^sim +passed +0 +2\n +repeated tests/a.py::b$", checkout.output, re.M)


@pytest.mark.parametrize(("again", "outcome"), [("exit 0", "passed"), (":", "failed")])
def test_failures_that_load_explains_are_repeated_once_and_shown(checkout, again, outcome):
    action = (
        f"mkdir build/once || {{ echo Repeated: tests/a.py::test_b; {again}; }}; "
        'touch "$PMXCFS_REPEATABLE"; false'
    )
    assert checkout.check(target="e2e", action=action) == (outcome == "passed")
    assert checkout.ran == sorted([*SUITES, "e2e"])
    row = rf"^e2e +{outcome} +0 +2.*\n +repeated tests/a.py::test_b$"
    assert re.search(row, checkout.output, re.M)


def test_a_test_that_ci_has_repeated_is_shown(checkout):
    assert checkout.check(target="ci", action="echo 'ci: FLAKY:  tests/a.py::test_b'")
    assert re.search(r"^ci +passed.*\n +repeated tests/a.py::test_b$", checkout.output, re.M)


def test_lanes_run_side_by_side_but_not_beside_the_benchmark(checkout):
    action = "until grep -qx deb-test build/ran; do sleep 0.1; done; ! grep bench build/ran"
    assert checkout.check(target="e2e", action=action)


def test_everything_has_results_of_its_own_and_leaves_no_test_out(checkout):
    assert checkout.check(target="mixed", action='echo "$2" | grep -e --pairwise')
    assert checkout.check("ARGS=--everything", target="mixed", action="[ $# = 1 ]")
    assert checkout.ran == sorted(PLAN["SUITES"])


def test_no_check_passes_without_the_emulated_suites_and_the_outages(checkout):
    assert {"test-zfs", "vagrant-test", "test-arm64", "outages"} <= set(SUITES)
    assert not checkout.check("ARGS=test-zfs")
    assert checkout.ran == ["test-zfs"]
    assert checkout.check(target="test-arm64", action="echo '3 passed, 1 skipped in 2.50s'")


def test_a_missing_part_is_named_first_and_its_suites_do_not_pass(checkout):
    shutil.rmtree(checkout.outside / "packages")
    assert not checkout.check()
    assert (
        checkout.output.splitlines()[1] == "  OUTSIDE/packages, or PVE_PACKAGES: for ci, deb-test"
    )
    assert re.search(r"^deb-test +skipped", checkout.output, re.M)
    assert set(SUITES) - set(checkout.ran) == {"ci", "deb-test"}


def test_perl_modules_that_do_not_load_count_as_missing(checkout):
    assert not checkout.check(target="perl")
    suites = "ci, test-pve, restore-oracle, restore-cluster, bench-check"
    assert checkout.output.splitlines()[1].endswith(f"cannot load: for {suites}")


def test_a_replaced_part_repeats_the_suites_that_need_it(checkout):
    assert checkout.check()
    (checkout.outside / "packages/trixie").touch()
    assert checkout.check()
    assert checkout.ran == ["ci", "deb-test"]


def test_a_mistyped_folder_is_refused(checkout):
    assert not checkout.check("OUTSIDE=/opt/outsdie")
    assert "/opt/outsdie is not a folder" in checkout.output
    assert checkout.ran == []


def test_a_variable_takes_precedence_over_the_folder(checkout):
    action = '[ "$PMXCFS_REFERENCE" = /bin/true ] && [ -f "$PVE_COLLECTION/galaxy.yml" ]'
    assert checkout.check("PMXCFS_REFERENCE=/bin/true", target="mixed", action=action)


@pytest.mark.parametrize("option", ["-q", "-v", "--color=yes"])
def test_a_suite_with_a_skipped_test_does_not_pass(checkout, tmp_path, option):
    (tmp_path / "test_it.py").write_text(
        "import pytest\ndef test_one(): pass\ndef test_two(): pytest.skip()\n"
    )
    pytest_line = (
        f"PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {shlex.quote(sys.executable)} -m pytest {option}"
    )
    assert not checkout.check(target="e2e", action=f"{pytest_line} {tmp_path}/test_it.py")
    assert re.search(r"^e2e +skipped .* 1 of its tests did not run", checkout.output, re.M)


def test_a_resumed_suite_counts_the_tests_that_had_passed_before(checkout):
    output = r"Passed in earlier runs: 5\n2 passed, 6 deselected in 1.00s\n"
    action = f'echo "$PMXCFS_PASSED_TESTS" >build/record; printf "{output}"'
    assert checkout.check(target="e2e", action=action)
    assert re.search(r"^e2e +passed .* 7 tests, 5 of them earlier$", checkout.output, re.M)
    assert (checkout.folder / "build/record").read_text().endswith(".passed\n")


def test_some_suites_are_not_a_whole_check_and_get_no_filter(checkout):
    action = '[ -z "$ARGS$KERNELS$MAKEFLAGS" ]'
    assert not checkout.check("ARGS=sim", "KERNELS=6.1", target="sim", action=action)
    assert checkout.ran == ["sim"]
    assert re.search(r"^sim +passed", checkout.output, re.M)


def test_a_suite_during_which_the_code_changed_does_not_count(checkout):
    assert not checkout.check(target="sim", action="touch new")
    (checkout.folder / "new").unlink()
    assert checkout.check()
    assert {"test-kernels", "sim"} & set(checkout.ran) == {"sim"}


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_check_ends_its_suite_and_resumes_there(checkout, number):
    pid_file = checkout.folder / "build/pid"
    action = "echo $$ >build/new; mv build/new build/pid; exec sleep 600"
    with checkout.start(target="e2e", action=action) as process:
        until(pid_file.exists)
        os.killpg(process.pid, number)
        assert "resumes" in process.communicate()[0]
    assert not Path("/proc", pid_file.read_text().strip()).exists()
    assert checkout.check()
    assert {"dist", "e2e"} & set(checkout.ran) == {"e2e"}


def test_help_is_short_and_help_all_lists_every_target():
    def listed(target):
        output = subprocess.check_output(["make", target], cwd=REPOSITORY, text=True)
        return set(re.findall(r"^  ([a-z0-9-]+) ", output, re.M))

    documented = re.findall(r"^([a-z0-9-]+):.*## ", (REPOSITORY / "Makefile").read_text(), re.M)
    assert {"lab-up", "test", "help-all"} <= listed("help")
    assert len(listed("help")) <= 13
    assert listed("help-all") == set(documented)
