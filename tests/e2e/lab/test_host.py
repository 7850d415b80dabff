"""A lab leaves the host unchanged, and works for an unprivileged user."""

import secrets

import pytest
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.providers.machines.images import store

from tests.e2e.lab.stand_in_host import stand_in
from tests.support.daemon import Daemon

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

CAPABILITIES = {"sys_module": 16, "sys_rawio": 17, "sys_time": 25}

MAKE_PACKAGES = """
for name in old new; do
    mkdir -p /run/$name/DEBIAN
    printf '%s\\n' "Package: lab-$name" 'Version: 1' 'Architecture: all' 'Maintainer: a <a@b>' \\
        'Description: a test' >/run/$name/DEBIAN/control
    for folder in usr/bin opt etc var/cache var/spool; do
        mkdir -p /run/$name/$folder && echo $name >/run/$name/$folder/lab-$name
    done
    dpkg-deb --build /run/$name /run/$name.deb
done
dpkg --install /run/old.deb
useradd --create-home owner
rm -f /root/.bashrc /root/.profile  # a login on a machine would run them
mkdir -p /root/.ssh && echo "the host's key" >/root/.ssh/authorized_keys
"""

PLAYBOOK = """
- hosts: pmxcfs
  gather_facts: false
  tasks:
    - copy: {src: /run/new.deb, dest: /run/new.deb}
    - shell: |
        set -e
        dpkg --install /run/new.deb
        dpkg --purge lab-old
        id owner || useradd --create-home owner
        useradd --create-home deploy
        for home in /root /home/owner /home/deploy; do
            mkdir -p $home/.ssh && echo "a node's key" >>$home/.ssh/authorized_keys
        done
        ln -sf /etc/pve/priv/authorized_keys /root/.ssh/authorized_keys
        test -e /usr/bin/lab-new && ! test -e /usr/bin/lab-old
    - service: {name: pve-cluster, state: restarted, use: service}
    - systemd_service: {name: corosync, state: started, enabled: true, daemon_reload: true}
"""

OPEN_DEVICES = """
mknod -m 666 /run/fuse c 10 229 && mount --bind /run/fuse /dev/fuse
mknod -m 666 /run/tun c 10 200 && mount --bind /run/tun /dev/net/tun
"""
"""A script that sets device permissions as udev does on a desktop, in the stand-in only."""

USERS_TEST = """
import pytest

@pytest.mark.pmxcfs(nodes=2)
def test_it(pmxcfs_cluster, pmxcfs_nodes):
    pmxcfs_nodes["node1"].run_expect([0], "echo hello >/etc/pve/greeting")
    pmxcfs_cluster.trees_are_equal()
    pmxcfs_cluster.partition("1")
    pmxcfs_cluster.wait_for_quorum_loss(["node2"])
    assert pmxcfs_nodes["node2"].run("echo no >/etc/pve/greeting").failed
"""


@pytest.fixture
def host(tmp_path):
    with stand_in(tmp_path) as made:
        yield made


@pytest.fixture
def name():
    return f"host-{secrets.token_hex(4)}"


@pytest.fixture(params=["light", pytest.param("machine", marks=pytest.mark.machines)])
def image(request):
    return store.find("debian", print) if request.param == "machine" else ""


def test_a_playbook_with_packages_and_keys_changes_no_file_of_the_host(image, host, name):
    host.run(MAKE_PACKAGES)
    before = host.changes()
    # Even the home of root is shared, as when pytest runs there.
    variables = {"LAB": name, "PMXCFS_LAB_MOUNTS": "/root", "ANSIBLE_HOME": "/run/ansible"}
    variables |= {"ANSIBLE_SSH_ARGS": "", "ANSIBLE_SSH_CONTROL_PATH_DIR": "/run/ansible"}
    try:
        host.run('pmxcfs-lab up --nodes 1 --image="$IMAGE"', IMAGE=image, **variables)
        host.run('echo "$PLAYBOOK" >/run/play.yml', PLAYBOOK=PLAYBOOK)
        host.run("pmxcfs-lab inventory >/run/hosts.yml", **variables)
        play = "ansible-playbook -i /run/hosts.yml -e ansible_remote_tmp=/run/tmp /run/play.yml"
        host.run(play, **variables)
    finally:
        host.run("pmxcfs-lab down", LAB=name)
    after = host.changes()
    changed = {path for path in before | after if before.get(path) != after.get(path)}
    # An empty folder is needed to mount the node's own keys on.
    assert {path for path in changed if not is_empty_key_folder(path, after)} == set()


def is_empty_key_folder(path, changes):
    below = [other for other in changes if other.startswith(f"{path}/")]
    return all(other.endswith("/.ssh") and changes[other][1] is None for other in below or [path])


def test_node_cannot_change_host_clock_or_kernel_settings(image, pmxcfs_clusters):
    lab = pmxcfs_clusters.make(1, local=True, image=image)
    for process in ("1", "self"):
        status = lab.run("node1", "grep", "CapBnd", f"/proc/{process}/status")
        held = int(status.split()[1], 16)
        assert [name for name, bit in CAPABILITIES.items() if held >> bit & 1] == []
    mounts = [line.split() for line in lab.run("node1", "cat", "/proc/mounts").splitlines()]
    modes = {fields[1].decode(): fields[3][:2].decode() for fields in mounts}
    assert [modes[path] for path in ("/proc/sys", "/sys", "/proc/sys/net")] == ["ro", "ro", "rw"]
    address = lab.run("1", "cat", "/sys/class/net/eth0/address").strip()
    assert address in lab.run("1", "ip", "link", "show", "eth0")
    pmxcfs_clusters.remove(lab)


def test_a_chmod_of_a_device_does_not_reach_the_host(image, host, name):
    host.run("mknod -m 600 /run/fuse c 10 229 && mount --bind /run/fuse /dev/fuse")
    try:
        host.run('pmxcfs-lab up --nodes 1 --local --image="$IMAGE"', IMAGE=image, LAB=name)
        host.run("pmxcfs-lab exec 1 -- chmod 666 /dev/fuse", LAB=name)
        assert host.run("stat -c %a /dev/fuse") == "600\n"
    finally:
        host.run("pmxcfs-lab down", LAB=name)


def test_a_node_does_not_inherit_a_mount_of_pmxcfs(pmxcfs_clusters, tmp_path):
    daemon = Daemon(tmp_path)
    daemon.start("-l")
    try:
        lab = pmxcfs_clusters.make(1, local=True)
        assert bytes(daemon.mountpoint) not in lab.run("node1", "cat", "/proc/mounts")
        assert daemon.is_mounted
        pmxcfs_clusters.remove(lab)
    finally:
        daemon.stop()


def test_unprivileged_user_can_use_subcommands_and_plugin(host, name):
    host.run(f"useradd --create-home user; {OPEN_DEVICES}")
    try:
        host.run("pmxcfs-lab up --nodes 1 --switch --disk --folders", "user", LAB=name)
        script = (
            "echo 1 >/etc/pve/qemu-server/100.conf; install -d -o www-data /var/log/a/b /root/c"
        )
        host.run('pmxcfs-lab ssh 1 "$SCRIPT"', "user", LAB=name, SCRIPT=script)
        host.run("pmxcfs-lab fault kill node=1; pmxcfs-lab heal", "user", LAB=name)
        assert '"100"' in host.run("pmxcfs-lab exec 1 -- cat /etc/pve/.vmlist", "user", LAB=name)
    finally:
        host.run("pmxcfs-lab down", "user", LAB=name)
    host.run('echo "$TEST" >test_it.py; pytest -q test_it.py', "user", TEST=USERS_TEST)
    assert host.run("ls .local/state", "user") == ""


@pytest.mark.tier("release")
def test_unprivileged_user_can_run_scenarios(host):
    host.run(f"useradd --create-home user; {OPEN_DEVICES}")
    assert "verdict: ok" in host.run("pmxcfs-lab run --scenario calm --minutes 0.1 -n 2", "user")


def test_missing_privileges_are_reported_in_one_line(host):
    host.run(f"useradd --create-home user; {OPEN_DEVICES}\n: >/etc/subuid")
    [line] = host.try_to("pmxcfs-lab up", "user").stderr.splitlines()
    assert "run this with sudo, or run `sudo usermod --add-subuids" in line
    said = host.try_to("pmxcfs-lab up --image debian", "user").stderr
    assert (
        said == "pmxcfs-lab: Building, removing and booting images need root: run this with sudo.\n"
    )
