"""The scripts that run before Python: they refuse bad arguments, and say where a lab runs."""

import json
import os
import shlex
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest
from pmxcfs_lab.cli import argument_rules

REPOSITORY = Path(__file__).parents[3]
USER = 54321
INSTALLS = "#!/bin/sh\necho INSTALLING >&2; exit 9\n"


@pytest.fixture
def checkout():
    """A new checkout, whose setup only says that it was called. Other users can reach it."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        path = Path(folder)
        path.chmod(0o755)
        for name in ("lab", "dependencies"):
            ignore = shutil.ignore_patterns("*.py", "__pycache__", "locked")
            shutil.copytree(REPOSITORY / name, path / name, ignore=ignore)
        for name in ("Makefile", "pmxcfs-lab"):
            shutil.copy(REPOSITORY / name, path)
        (path / "dependencies/setup.sh").write_text(INSTALLS)
        subprocess.run(["chmod", "-R", "a+rX", path], check=True)  # whatever the umask of the clone
        yield path


def run(checkout, command, user=None, **variables):
    return subprocess.run(
        ["sh", "-c", command],
        cwd=checkout,
        env={"PATH": f"{checkout}/bin:{os.defpath}", **variables},
        user=user,
        group=user,
        extra_groups=None if user is None else [],
        capture_output=True,
        text=True,
    )


def install(checkout, **programs):
    """Make a checkout look set up, and put shell scripts into its PATH."""
    scripts = {f"bin/{name}": text for name, text in programs.items()}
    for name, text in {**scripts, ".venv/bin/pmxcfs-lab": ""}.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(f"#!/bin/sh\n{text}\n")
        (checkout / name).chmod(0o755)


def test_the_rules_for_arguments_are_current():
    """To update them: make reference"""
    assert (REPOSITORY / "lab/arguments.txt").read_text() == argument_rules.table()


@pytest.mark.parametrize("place", ["host", "nested-kernel"])
@pytest.mark.parametrize(
    ("command", "status", "message"),
    [
        ("make lab-up NODES=99", 2, "between 1 and 32, not 99"),
        ("make lab-up FILE=absent.yml", 2, "absent.yml cannot be read"),
        ("make lab-up LAB=Two", 2, "not a valid name"),
        ("./pmxcfs-lab up -n0", 1, "between 1 and 32, not 0"),
        ("./pmxcfs-lab run --token=soon", 2, "must be a number"),
        ("./pmxcfs-lab run --sede 1", 2, "No such option: --sede"),
        ("make lab-up CRYPTO=maybe", 2, "CRYPTO must be on or off"),
        ("PMXCFS_LAB_PATIENCE=abc make lab-up", 2, "must be a positive number"),
        ("./pmxcfs-lab run --minutes -1", 1, "must not be negative"),
        ("./pmxcfs-lab run --minutes soon", 2, "must be a number"),
        ("./pmxcfs-lab run --scenario nope", 1, 'no scenario "nope"'),
        ("./pmxcfs-lab run --scenario absent.py", 1, "no file absent.py"),
        ("./pmxcfs-lab upp", 2, "No such command"),
        ("./pmxcfs-lab --lab two with -f absent.yml -- true", 125, "cannot be read"),
    ],
)
def test_a_bad_argument_is_refused_before_the_setup(checkout, place, command, status, message):
    done = run(checkout, command, PMXCFS_LAB_PLACE=place)
    assert (done.returncode, message in done.stderr) == (status, True)
    assert "INSTALLING" not in done.stderr


@pytest.mark.parametrize(
    "words",
    ["up --history 64 -n 32", "with -n 1 ls -n 99", "exec 1 -- up -n 99", "up -n 99 --help"],
)
def test_the_arguments_of_other_programs_and_help_are_not_refused(checkout, words):
    assert "INSTALLING" in run(checkout, f"./pmxcfs-lab {words}", PMXCFS_LAB_PLACE="host").stderr


@pytest.mark.parametrize("place", ["nested-kernel", "container"])
def test_an_image_is_refused_where_no_machine_can_boot(checkout, place):
    done = run(checkout, "make lab-up IMAGE=debian", PMXCFS_LAB_PLACE=place)
    assert "only supports light nodes" in done.stderr
    assert "INSTALLING" not in done.stderr


@pytest.mark.parametrize("words", ["--minutes 0.5 --scenario calm", "--scenario ./Makefile"])
def test_a_valid_run_is_not_refused(checkout, words):
    done = run(checkout, f"./pmxcfs-lab run {words}", PMXCFS_LAB_PLACE="host")
    assert "INSTALLING" in done.stderr


def test_a_mistake_is_reported_without_advice_on_the_runtime(checkout):
    done = run(checkout, "./pmxcfs-lab upp", PMXCFS_LAB_PLACE="unknown")
    assert done.stderr.startswith('pmxcfs-lab: No such command "upp".')


def test_a_refusal_is_json_on_request(checkout):
    name = 'a "quoted" \\ name'
    done = run(checkout, f"./pmxcfs-lab up --json -f {shlex.quote(name)}", PMXCFS_LAB_PLACE="host")
    error = json.loads(done.stdout)["error"]
    assert name in error["message"]
    assert error["exit_status"] == done.returncode == 1


@pytest.mark.parametrize(
    ("failing", "error", "reason"),
    [
        ("unshare", "unshare failed: No space left on device", "Namespaces cannot be created"),
        ("ip", "Error: Unknown device type.", "Networks cannot be created"),
    ],
)
def test_a_fallback_quotes_the_error_that_caused_it(checkout, failing, error, reason):
    programs = {"docker": "", "unshare": 'while [ "${1#-}" != "$1" ]; do shift; done; exec "$@"'}
    install(checkout, **programs | {failing: f"echo '{error}' >&2; false"})
    (checkout / "bin/ls").symlink_to("/bin/true")  # so that this host's own labs are not seen
    output = run(checkout, "lab/where.sh lab").stdout
    assert output.startswith(f'container {reason} ("{error}")\n')


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("unshare", "suite"), [("true", "test-as-user"), ("false", "test-unprivileged")]
)
def test_make_test_mounts_for_a_user_if_the_lab_can(checkout, unshare, suite):
    install(checkout, unshare=unshare, ip="")
    (checkout / "ci").mkdir()
    shutil.copy(REPOSITORY / "ci/test.sh", checkout / "ci")
    for name in ("ci/suite.sh", "lab/fuse-device.sh", "dependencies/setup.sh"):
        (checkout / name).write_text('#!/bin/sh\nprintf %s "$*"\n')
        (checkout / name).chmod(0o755)
    subprocess.run(["chown", "-R", str(USER), checkout], check=True)
    assert run(checkout, "make test", USER, SKIP_APT="1", PMXCFS_LAB_CONTAINER="no").stdout == suite


@pytest.mark.needs("root")
def test_a_user_outside_the_group_of_the_engine_is_told_to_join_it(checkout):
    denied = "echo permission denied >&2; false"
    install(checkout, docker=denied, podman=denied, unshare="false")
    path = checkout / "docker.sock"
    with socket.socket(socket.AF_UNIX) as engine:
        engine.bind(str(path))
    shutil.chown(path, group="www-data")
    path.chmod(0o660)
    output = run(checkout, "lab/where.sh lab", USER, DOCKER_HOST=f"unix://{path}").stdout
    assert output.startswith("nested-kernel Namespaces cannot be created\n")
    assert "No container engine answers: permission denied" in output
    assert "sudo usermod -aG www-data" in output


@pytest.mark.needs("root")
def test_sudo_make_leaves_its_files_to_the_user_but_not_those_of_a_built_system(checkout):
    (checkout / "dependencies/setup.sh").write_text(
        "#!/bin/sh\nmkdir -p .venv/bin build/kernels build/bare/root/var/lib/dpkg\n"
        "touch build/kernels/lock; exit 9\n"
    )
    subprocess.run(["chown", "-R", str(USER), checkout], check=True)
    assert run(checkout, "make setup").returncode != 0
    assert run(checkout, "dependencies/ownership.sh check", USER).returncode == 0
    assert (checkout / "build/kernels/lock").stat().st_uid == USER
    assert (checkout / "build/bare/root").stat().st_uid == 0


@pytest.mark.needs("root")
def test_a_file_that_root_has_left_is_reported_with_a_cure_that_works(checkout):
    subprocess.run(["chown", "-R", str(USER), checkout], check=True)
    (checkout / "build/kernels").mkdir(parents=True)
    (checkout / "build/kernels/lock").touch()
    refusal = run(checkout, "./pmxcfs-lab nested -- true", USER).stderr
    assert run(checkout, refusal.rpartition("sudo ")[2]).returncode == 0
    assert run(checkout, "dependencies/ownership.sh check", USER).returncode == 0
