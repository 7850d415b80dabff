"""The ways to install only the tools, typed from the manual on machines whose compilers fail."""

import shlex

import pytest

from tests.support.bare import CLONE
from tests.support.pages import typed

pytestmark = pytest.mark.needs("root")

TOOLS = "docs/install.md"
URL = "file://localhost/srv/pmxcfs"  # pipx needs a host in a URL
PREPARE = f"""
set -e
for name in cc c++ gcc g++ clang rustc $(uname -m)-linux-gnu-gcc; do
    printf '#!/bin/sh\\necho "$0 $*" >>/var/log/compilers\\nexit 1\\n' >/usr/local/bin/$name
    chmod 755 /usr/local/bin/$name
done
install -m 666 /dev/null /var/log/compilers
mv {CLONE} /srv/pmxcfs
git config --system safe.directory '*'
useradd --create-home ann
mkdir -p /srv/pve/nodes/pve1/lxc
echo 'cores: 1' >/srv/pve/nodes/pve1/lxc/100.conf
"""
NO_BUILD_CHAIN = (
    "! grep -v 'rustc --version$' /var/log/compilers && "  # pip asks this for its User-Agent
    "! dpkg -l | grep -E '^ii +(gcc|binutils|debhelper|dpkg-dev|corosync|libfuse3-dev) '"
)
SERVICES = "systemctl show -p Id -p InvocationID '*.service'"


@pytest.fixture
def host(machine):
    machine.run(PREPARE, cwd="/")
    yield machine
    machine.run(NO_BUILD_CHAIN, cwd="/")


def as_user(user, command):
    """Return a command that runs in a user's home, with the tools of pipx and uv."""
    setting = "export PATH=~/.local/bin:$PATH SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt"
    setting += " ${PIP_INDEX_URL:+UV_DEFAULT_INDEX=$PIP_INDEX_URL}"
    return f"runuser -u {user} -- bash -c {shlex.quote(f'{setting}; cd; {command}')}"


def reads_a_database(prefix=""):
    return (
        f"rm -rf config.db files && {prefix}pmxcfs-db import /srv/pve config.db && "
        f"{prefix}pmxcfs-db extract - files 100 <config.db && grep cores files/100.conf"
    )


def test_one_command_installs_the_tools_and_restarts_nothing(host):
    ((command,),) = typed(TOOLS, "Install the tools")
    assert [command] in typed("README.md", "Install it")
    host.run("apt-get update", cwd="/")
    before = host.run(SERVICES, cwd="/")
    host.run(command.replace("URL", URL), cwd="/root")
    assert host.run(SERVICES, cwd="/") == before
    host.run("mv pmxcfs moved && dpkg --verify pmxcfs-tools", cwd="/root")
    for user in ("root", "ann"):
        host.run(as_user(user, reads_a_database()), cwd="/")
    host.run("mkdir /var/lib/pve-cluster && cp /root/config.db /var/lib/pve-cluster", cwd="/")
    host.run("pmxcfs-ctl backup --enable && systemctl start pmxcfs-backup", cwd="/")
    host.run("make -C moved install-tools && apt-get purge pmxcfs-tools", cwd="/root")
    assert host.run("find /etc /usr -name '*pmxcfs*'", cwd="/") == ""


def test_an_ordinary_user_runs_and_builds_the_tools_with_a_python_that_lacks_pip(host):
    host.run(as_user("ann", f"git clone -q {URL} pmxcfs"), cwd="/")
    status, output = host.attempt(as_user("ann", "pmxcfs/pmxcfs-db --version"), cwd="/")
    assert (status, "sudo apt-get install" in output) == (2, True)
    host.run("apt-get update", cwd="/")
    host.run("apt-get install --no-install-recommends ca-certificates python3", cwd="/")
    host.run("rm -r /var/lib/apt/lists/* && ! python3 -m pip && ! python3 -m ensurepip", cwd="/")

    host.run(as_user("ann", f"cd pmxcfs && {reads_a_database('./')}"), cwd="/")
    ((check, explain),) = typed(TOOLS, "Run the tools from a clone")
    offline = "export PIP_NO_INDEX=1 && cd pmxcfs"
    assert "sound" in host.run(as_user("ann", f"{offline} && {check}"), cwd="/")
    status, output = host.attempt(as_user("ann", f"{offline} && {explain}"), cwd="/")
    assert (status, "no pmxcfs daemon is installed" in output) == (2, True), output
    host.run(as_user("ann", reads_a_database("/srv/pmxcfs/")), cwd="/")  # a read-only clone

    for release in ("bookworm", "trixie"):
        host.run(as_user("ann", f"make -C pmxcfs deb-tools RELEASE={release}"), cwd="/")
    host.run(f"dpkg -i /home/ann/pmxcfs/build/deb/pmxcfs-tools-{host.release}.deb", cwd="/")
    host.run(as_user("ann", reads_a_database()), cwd="/")


@pytest.mark.parametrize("user", ["root", "ann"])
def test_pipx_and_uv_install_the_tools_from_git_and_from_the_wheel(host, user):
    from_git, (build, from_wheel) = typed(TOOLS, "Install with pipx or uv")
    host.run("apt-get update && apt-get install --no-install-recommends pipx", cwd="/")
    host.run(as_user(user, f"pipx install uv && git clone -q {URL} clone"), cwd="/")
    host.run(as_user(user, f"cd clone && {build}"), cwd="/")
    for command in (*from_git, from_wheel, from_wheel.replace("pipx", "uv tool")):
        host.run(as_user(user, f"cd clone && {command.replace('URL', URL)}"), cwd="/")
        host.run(as_user(user, reads_a_database()), cwd="/")
        commit = host.run("git -C /srv/pmxcfs rev-parse --short=7 HEAD", cwd="/")
        assert f"revision {commit}" in host.run(as_user(user, "pmxcfs-ctl --version"), cwd="/")
        for missing, advice in (("backup --enable", "install-tools"), ("undo", "Python pmxcfs")):
            status, output = host.attempt(as_user(user, f"pmxcfs-ctl {missing}"), cwd="/")
            assert (status, advice in output or "only root" in output) == (1, True), output
        host.run(as_user(user, f"{command.partition(' install')[0]} uninstall pmxcfs-tools"), "/")
