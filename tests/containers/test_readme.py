"""The README, typed on a bare Debian by each kind of user: the demo, `make test`, and the plugin.

A user only does what the README and the messages say. `make readme-test` runs all of these tests.
"""

import os
import re
import shlex
from xml.etree import ElementTree

import pytest

from tests.containers.users import (
    WITHIN_S,
    ContainerUser,
    MachineUser,
    follow,
    in_clone,
    plain_container,
    processes,
)
from tests.support.bare import REPOSITORY
from tests.support.pages import blocks, typed

pytestmark = pytest.mark.needs("root", "fuse")

(_, UP, *GREETING), (*PARTITION, DOWN) = typed("README.md", "Try it")
MAKE_TEST = typed("README.md", "Test it")[0][0]
EXAMPLE = blocks("README.md", "Test your own tools on a cluster that breaks")[0]
(*PREPARATION, FROM_CHECKOUT), (FROM_WHEEL, FROM_GIT) = typed(
    "docs/lab-tests.md", "Install the plugin"
)[:2]

WORKFLOW = (REPOSITORY / ".github/workflows/ci.yml").read_text()
WORKFLOW_PATH = re.search(r'-v "\$PWD:(/[^"]*)"', WORKFLOW)[1]

on_each_release = pytest.mark.parametrize(
    "release", os.environ.get("RELEASE", "").split() or ("bookworm", "trixie")
)

# sudo keeps the settings for the package mirrors, as on a site that has its own.
GRANT_SUDO = """
apt-get -qq update && apt-get -qqy --no-install-recommends install sudo
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/90yes
echo 'user ALL=(ALL) NOPASSWD: ALL
Defaults env_keep += "PIP_* *_proxy *_PROXY PMXCFS_LAB_PATIENCE CFLAGS DEBIAN_FRONTEND"
' >/etc/sudoers.d/user
git config --system --add safe.directory '*'
"""

FAILING_TEST = """
def test_that_fails(pmxcfs_nodes):
    assert pmxcfs_nodes["node1"].file("/etc/pve/absent").exists
"""

TEST_OF_THE_TIER_CI = "make test ARGS=\"-k 'test_pasted_recipes and network.md'\""
"""Arguments can select tests that need further programs. These need ping."""

READ_MANY_FILES = "find /usr -type f -print0 | head -zn 1500 | xargs -0 head -c 1 >/dev/null"

ONLY_COMPUTATION = ("sim", "property", "golden", "unit/daemon/replication", "unit/core/tree")
"""These tests take much CPU time, and touch nothing that depends on the user."""

IGNORED = " ".join(f"--ignore-glob=tests/{folder}/*" for folder in ONLY_COMPUTATION)
MAKE_TEST_WITHOUT_COMPUTATION = f"PYTEST_ADDOPTS='{IGNORED}' {MAKE_TEST}"


@pytest.fixture
def root(boot, release):
    machine = boot(release)
    machine.run("git config --system --add safe.directory '*'")  # the origin is another user's
    return in_clone(MachineUser(machine, login="root"))


@pytest.fixture
def sudo_user(boot, release):
    machine = boot(release)
    machine.run(GRANT_SUDO)
    return in_clone(MachineUser(machine))


@pytest.fixture
def dev_container_user(release):
    """A user with sudo in a container that has the engine's default privileges."""
    with plain_container(release) as root:
        root.run(f"useradd --create-home user\n{GRANT_SUDO}")
        yield in_clone(ContainerUser(root.container, "/home/user", "user"))
        assert processes(root) == []


def run_with_advice(user, command):
    """Run a command. If it fails, it must name one command with sudo, after which it works."""
    status, output = user.attempt(command)
    if status == 0:
        return output
    advice = re.findall(r"^ +(sudo .*)", output, re.M)
    assert len(advice) == 1, output[-3000:]
    user.run(advice[0])
    return user.run(command)


def type_demo(user):
    """Return the output of `make lab-up`."""
    output = run_with_advice(user, UP)
    follow(user, [*GREETING, *PARTITION, DOWN])
    return output


def assert_passes_with_mounts(output):
    assert re.search(r"\d+ passed", output)
    assert "NOTHING WAS MOUNTED" not in output


def assert_passes_without_mounts(output):
    """Return the command that runs the skipped tests."""
    *_, warning, last_line = output.splitlines()
    assert re.search(r"\d+ passed", output)
    assert warning.startswith("NOTHING WAS MOUNTED")
    return re.search(r"left out .*: `(.*)` runs [1-9]", last_line)[1]


def install_plugin(user, install, sudo="sudo"):
    # Debian 12's pip refuses a URL without a host.
    install = install.replace("git+URL", "git+file://localhost/srv/origin")
    commands = [*PREPARATION, install]
    if ".whl" in install:
        wheel = install.replace("'./pmxcfs-VERSION.whl[lab]'", '"$(echo /tmp/pmxcfs-*.whl)[lab]"')
        commands[-1:] = ["/opt/venv/bin/pip wheel --no-deps -w /tmp /srv/origin", wheel]
    for command in commands:
        user.run(f"{sudo} sh -ec {shlex.quote(command)}")


def enter_project(user, *tests):
    """Save the README's test in an empty directory outside the checkout."""
    user.folder = user.run("mktemp -d -p /var/tmp")
    text = "".join([EXAMPLE, *tests])
    user.run(f"printf %s {shlex.quote(text)} >test_cluster.py")


def assert_example_passes(user):
    enter_project(user)
    assert "1 passed" in user.run("/opt/venv/bin/pytest")


def assert_tests_run_in_the_nested_kernel(user, pytest_program):
    enter_project(user, FAILING_TEST)
    status, output = user.attempt(f"{pytest_program} --junitxml 'my report.xml'")
    (advice,) = set(re.findall(r"^ +(\S+ nested -- .*)", output, re.M))
    assert status == 1

    status, output = user.attempt(advice)
    assert (status, "1 failed, 1 passed" in output) == (1, True)
    report = ElementTree.fromstring(user.run("cat 'my report.xml'"))
    failures = {case.get("name"): case.findtext("failure") for case in report.iter("testcase")}
    assert [name for name, text in failures.items() if text] == ["test_that_fails"]
    assert "build/evidence" in failures["test_that_fails"]
    user.run("test -O 'my report.xml' && grep -rq quorum build/evidence")


@on_each_release
def test_root(root):
    assert "so the lab runs in" not in type_demo(root)
    assert_passes_with_mounts(root.run(MAKE_TEST))
    assert_passes_with_mounts(root.run(TEST_OF_THE_TIER_CI))
    install_plugin(root, FROM_CHECKOUT, sudo="")
    assert_example_passes(root)


@on_each_release
def test_root_at_the_path_of_the_github_workflow(root):
    """The checkout belongs to the runner's user, so this also covers `sudo make test`."""
    root.run(f"mv {root.folder} {WORKFLOW_PATH} && chown -R user: {WORKFLOW_PATH}")
    root.folder = WORKFLOW_PATH
    type_demo(root)
    assert_passes_with_mounts(root.run(MAKE_TEST))


@on_each_release
def test_user_with_sudo(sudo_user):
    assert "so the lab runs in" not in type_demo(sudo_user)
    assert_passes_with_mounts(run_with_advice(sudo_user, MAKE_TEST))
    install_plugin(sudo_user, FROM_WHEEL)
    assert_example_passes(sudo_user)


@on_each_release
def test_user_in_the_group_docker(docker_user):
    user = in_clone(docker_user)
    assert "so the lab runs in the docker container" in type_demo(user)
    assert_passes_with_mounts(user.run(MAKE_TEST))


@on_each_release
def test_user_in_a_dev_container(dev_container_user):
    user = dev_container_user
    assert "so the lab runs in a nested kernel" in type_demo(user)
    run_skipped = assert_passes_without_mounts(run_with_advice(user, MAKE_TEST))
    assert " passed" in user.run(f"{run_skipped} ARGS='-k test_modes.py'")  # all would take long
    install_plugin(user, FROM_GIT)
    assert_tests_run_in_the_nested_kernel(user, "/opt/venv/bin/pytest")


@on_each_release
@pytest.mark.parametrize("kind", ["sudo_user", "dev_container_user"])
def test_user_after_sudo_make(request, release, kind):
    """The same users run the whole `make test` in the tests above."""
    user = request.getfixturevalue(kind)
    user.run(f"sudo {UP}")
    user.run(f"sudo {DOWN}")
    user.run(UP)  # no advice is needed
    follow(user, [*GREETING, DOWN])
    user.run("sudo make test ARGS='-k test_merge.py'")
    check = assert_passes_with_mounts if kind == "sudo_user" else assert_passes_without_mounts
    check(user.run(MAKE_TEST_WITHOUT_COMPUTATION))
    user.run("make clean")


@pytest.mark.parametrize("release", ["bookworm"])
def test_user_in_a_dev_container_briefly(dev_container_user):
    """CI's stages install the plugin from a wheel, and run the tests that this leaves out."""
    user = dev_container_user
    assert "between 1 and 32" in user.attempt(f"NODES=99 {UP}")[1]
    output = run_with_advice(user, f"ulimit -Sn 1024; {UP}")  # as many engines set it
    assert "so the lab runs in a nested kernel" in output
    assert "--privileged" in output
    follow(user, [*GREETING, *PARTITION])
    user.run(f"./pmxcfs-lab exec 1 -- sh -c {shlex.quote(READ_MANY_FILES)}")
    user.run("./pmxcfs-lab exec 1 -- cat </usr/bin/make | cmp - /usr/bin/make")
    assert "risky" not in user.attempt("./pmxcfs-lab exec 1 -- pmxcfs-ctl explain")[1]
    user.run(DOWN)
    user.run(f"timeout {WITHIN_S} {DOWN}")  # without a nested kernel, this runs on the host

    assert_passes_without_mounts(run_with_advice(user, MAKE_TEST_WITHOUT_COMPUTATION))

    checkout = user.folder
    user.run(f"mkdir -p ~/.cache/pmxcfs-lab && mv {checkout}/build/kernels ~/.cache/pmxcfs-lab")
    assert_tests_run_in_the_nested_kernel(user, f"{checkout}/.venv/bin/pytest")
