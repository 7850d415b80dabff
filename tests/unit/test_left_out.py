"""Without privileges, a run says what it has left out, unless it requires them, as CI's does."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.tier("ci"), pytest.mark.needs("namespaces")]

REPOSITORY = Path(__file__).parents[2]
MODULE = "tests/fuse/system_calls/test_modes.py"


def without_privileges(*options):
    command = ["setpriv", "--bounding-set=-sys_admin", sys.executable, "-m", "pytest", MODULE]
    return subprocess.run([*command, *options], cwd=REPOSITORY, capture_output=True, text=True)


def test_the_last_line_counts_the_tests_that_the_file_lists(tmp_path):
    done = without_privileges("-n1", f"--left-out={tmp_path}/list")
    tests = (tmp_path / "list").read_text().splitlines()
    assert done.returncode == 0
    assert {test.partition("::")[0] for test in tests} == {MODULE}
    assert done.stdout.splitlines()[-1].startswith(
        f"{len(tests)} tests were left out for lack of privileges (FUSE mounts): `make test-nested`"
    )
    assert done.stdout.splitlines()[-2].startswith("NOTHING WAS MOUNTED")


def test_a_filter_selects_among_the_listed_tests(tmp_path):
    without_privileges(f"--left-out={tmp_path}/list")
    first, second, *_ = (tmp_path / "list").read_text().splitlines()
    (tmp_path / "list").write_text(f"{first}\n{second}\n")
    done = without_privileges(
        "--collect-only", "-qq", f"--among={tmp_path}/list", "--deselect", first
    )
    assert (done.returncode, done.stdout.split()) == (0, [f"{MODULE}:", "1"])


def test_a_run_that_requires_a_privilege_fails_without_it():
    done = without_privileges("-x", "--require=fuse")
    assert done.returncode == 1
    assert "this run requires fuse" in done.stdout
