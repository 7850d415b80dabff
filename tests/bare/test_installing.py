"""The ways to install the daemon, typed from the README and the manual."""

import os
import re
import shutil
import subprocess

import pytest

from tests.support.bare import CLONE, REPOSITORY
from tests.support.machines import tools_beside
from tests.support.pages import for_release, install_libraries, typed

pytestmark = pytest.mark.needs("root", "fuse")

INSTALL = "docs/install.md"


def assert_stores_a_file(machine, restart):
    machine.run("mountpoint /etc/pve && echo hello >/etc/pve/greeting")
    machine.run(restart)
    assert machine.run("mountpoint -q /etc/pve && cat /etc/pve/greeting") == "hello"


def keep_package(machine):
    """Put the packages and the wheel where `make deb` and `make compile` find them on the host."""
    package = machine.path(f"{CLONE}/build/deb/pmxcfs-{machine.release}.deb").resolve()
    kept = REPOSITORY / "build" / "deb"
    kept.mkdir(exist_ok=True)
    wheel = package.with_suffix(".wheel")
    shutil.copytree(wheel, kept / wheel.name, dirs_exist_ok=True)
    for each in (tools_beside(package), package):
        shutil.copy(each, kept / "partial").rename(kept / each.name)


@pytest.mark.tier("ci")
def test_make_deb_builds_a_package_that_runs(machine):
    *_, commands = typed("README.md", "Install it")
    outputs = [machine.run(for_release(command, machine.release)) for command in commands]
    assert "writable" in outputs[-1]
    assert_stores_a_file(machine, "systemctl restart pve-cluster")
    if "CFLAGS" not in os.environ:
        keep_package(machine)


def test_package_for_the_other_release_runs_on_a_node_without_build_tools(boot, release):
    builds, installation = typed(INSTALL, "Debian package")
    (build,) = (command for command in builds if f"RELEASE={release}" in command)
    builder = boot(release="trixie" if release == "bookworm" else "bookworm")
    builder.run(build)
    node = boot()
    package = f"pmxcfs-{release}.deb"
    shutil.copy(builder.path(f"{CLONE}/build/deb/{package}"), node.path("/root"))
    for command in installation:
        node.run(command.replace("pmxcfs-bookworm.deb", package), cwd="/root")
    assert_stores_a_file(node, "systemctl restart pve-cluster")


def test_make_install_runs_and_uninstall_keeps_only_the_data(machine):
    installation, removal = typed(INSTALL, "make install")
    status, output = machine.attempt(installation[0])
    assert status != 0
    assert INSTALL in output

    machine.run(install_libraries())
    files = "find /usr/local /etc/default /etc/systemd/system ! -type d | sort"
    before = machine.run(files)
    for command in installation:
        machine.run(command)
    assert_stores_a_file(machine, "systemctl restart pve-cluster")
    # An earlier release left it immutable. A minimal Debian 12 has chattr, but 13 does not.
    machine.run("systemctl stop pve-cluster && rm -f /usr/bin/chattr")
    subprocess.run(["chattr", "+i", machine.path("/etc/pve")], check=True)
    (command,) = removal
    assert "still immutable: install e2fsprogs" in machine.run(command)
    assert machine.run(files) == before
    machine.run("test -s /var/lib/pve-cluster/config.db")


@pytest.fixture(scope="module")
def release_files(tmp_path_factory):
    """The result of `make dist`, in a clone so that the checkout's own stays."""
    clone = tmp_path_factory.mktemp("clone")
    subprocess.run(["git", "clone", "--quiet", REPOSITORY, clone], check=True)
    subprocess.run(["make", "dist", f"OUT={REPOSITORY}/build/deb"], cwd=clone, check=True)
    return clone / "build/dist"


def test_the_wheels_of_a_release_run_a_lab_without_a_compiler(release_files, machine):
    shutil.copytree(release_files, machine.path("/root/release"))
    for command in typed(INSTALL, "Without a compiler")[0]:
        machine.run(command, cwd="/root/release")
    machine.run("! command -v gcc cc")
    modules = "pyfuse3, rrdtool, pmxcfs.daemon._corosync, pmxcfs.daemon._libfuse"
    machine.run(f"/opt/venv/bin/python -c 'import {modules}'", cwd="/")
    script = "pmxcfs-lab exec 1 -- mkdir /etc/pve/hello && pmxcfs-lab wait"
    script += " && pmxcfs-lab exec 2 -- test -d /etc/pve/hello"
    machine.run(f"/opt/venv/bin/pmxcfs-lab with -n 2 -- sh -c '{script}'", cwd="/root/release")


def test_pip_installs_a_daemon_that_runs(machine):
    machine.run(install_libraries())
    (commands,) = typed(INSTALL, "pip install")
    for command in commands:
        machine.run(command)
    stop = "kill $(cat /run/pve-cluster.pid) && while mountpoint -q /etc/pve; do sleep 0.1; done"
    assert_stores_a_file(machine, f"{stop} && /opt/pmxcfs/bin/pmxcfs")


def test_each_distribution_from_a_git_url_provides_only_its_own_product(machine):
    url = f"git+file://localhost{CLONE}"  # Debian 12's pip refuses a URL without a host
    machine.run(install_libraries())

    def run(command):
        return machine.run(command, cwd="/")

    def parts(environment):
        listed = run(f"cd /opt/{environment}/lib/*/site-packages && ls -d pmxcfs*/ pmxcfs/*/")
        return {name for name in listed.split() if not re.search("dist-info|__pycache__", name)}

    def has_plugin(environment):
        return "--pmxcfs-provider" in run(f"/opt/{environment}/bin/pytest --help")

    run("python3 -m venv /opt/tools && python3 -m venv /opt/daemon")
    run(f"/opt/tools/bin/pip install pytest '{url}#subdirectory=packaging/tools'")
    assert parts("tools") == {"pmxcfs/", "pmxcfs/core/", "pmxcfs/tools/"}
    assert not has_plugin("tools")

    run(f"/opt/daemon/bin/pip install pytest 'pmxcfs @ {url}'")
    assert not has_plugin("daemon")
    run("groupadd --system --force www-data && /opt/daemon/bin/pmxcfs")
    run("echo hello >/etc/pve/greeting")
    assert "greeting" in run("/opt/tools/bin/pmxcfs-db dump /var/lib/pve-cluster/config.db")

    run(f"/opt/daemon/bin/pip install 'pmxcfs[lab] @ {url}'")
    assert has_plugin("daemon")
    assert "brisk" in run("/opt/daemon/bin/pmxcfs-lab scenarios")
