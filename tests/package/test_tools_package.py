"""The package pmxcfs-tools on hosts with pve-cluster, and the recipes that build on a backup."""

import json
import shutil
import subprocess

import pytest

from tests.package import clusters
from tests.package.c_daemon import assert_c_daemon_runs, assert_ours_runs, pack, pack_the_c_daemon
from tests.package.sites import SSH, are_well, offer_tools, type_recipe
from tests.support.machines import REPOSITORY, booted
from tests.support.recipes import recipe_named, with_any_plan

pytestmark = pytest.mark.needs("root", "fuse")

TOOLS, DAEMON = "/root/pmxcfs-tools.deb", "/root/pmxcfs.deb"
EITHER_IMAGE = ["prepared", pytest.param("stock_image", marks=pytest.mark.needs("reference"))]
HOST = """
find /etc /usr /var/lib -xdev -path /var/lib/dpkg -prune -o -path /var/lib/apt -prune -o \
    -type d -printf '%p %m\\n' -o -printf '%p %m %s %T@ %l\\n'
dpkg-divert --list
systemctl show -p InvocationID -p DropInPaths pve-cluster dbus systemd-journald
"""
SECRETS = {
    "storage.cfg": "dir: local\n\tpath /var/lib/vz\n",
    "datacenter.cfg": "keyboard: de\nhttp_proxy: http://me:SECRET@proxy\n",
    "user.cfg": "user:ann@pve:1:0:Ann::a@b::SECRET:\ntoken:ann@pve!ci:0:1::\n",
    "status.cfg": "influxdb: graphs\n\ttoken SECRET\n",
    "domains.cfg": "openid: sso\n\tclient-key SECRET\n\ttfa type=yubico,key=SECRET\n",
    "ceph.conf": "rgw keystone admin password = SECRET\ns3_secret_key = SECRET\n",
    "priv.bak/token.cfg": "SECRET",
    "sdn/dns.cfg": "powerdns: dns\n\tkey SECRET\n",
    "nodes/node1/qemu-server/100.conf": "cipassword: SECRET\nmemory: 512\n",
    **dict.fromkeys(("priv/token.cfg", "nodes/node1/priv/a.conf", "pve-www.key"), "SECRET"),
    **dict.fromkeys(("nodes/node1/pve-ssl.key", "ceph/crash.keyring"), "SECRET"),
}


def type_from(page, title, *machines):
    type_recipe(recipe_named(page, title), machines)


def explained(machine):
    return json.loads(machine.try_to("pmxcfs-ctl explain --json").stdout)


@pytest.mark.tier("ci")
def test_the_tools_leave_the_host_alone_and_share_the_backup_with_the_daemon(machine, package):
    offer_tools(machine, package)
    needed = machine.run(f"dpkg-deb -f {TOOLS} Depends")
    assert not any(name in needed for name in ("fuse", "libqb", "cpg", "rrd"))
    machine.run(f"apt-get satisfy '{needed}' && dpkg -i {pack(machine, '9.1.6')}")
    before = {*machine.run(HOST).splitlines()}
    machine.run(f"dpkg -i {TOOLS} && ls /usr/share/doc/pmxcfs/docs/install.md")
    during = {*machine.run(HOST).splitlines()}
    assert before - during == set()
    assert [line for line in during - before if not line.startswith("/usr/")] == []
    assert "requires Python pmxcfs" in machine.try_to("pmxcfs-ctl undo").stderr
    machine.run("dpkg -r pmxcfs-tools")
    assert {*machine.run(HOST).splitlines()} == before

    machine.run(f"apt-get install {DAEMON} && echo kept >/etc/pve/notes")
    type_from("backup.md", "Back up", machine)
    for new, old, check in (
        (TOOLS, "pmxcfs", assert_c_daemon_runs),
        (DAEMON, "pmxcfs-tools", assert_ours_runs),
    ):
        machine.run(f"apt-get install {new} && dpkg --purge {old} && rm /mnt/backup/*")
        check(machine)
        machine.run("systemctl is-enabled pmxcfs-backup.timer")
        machine.run("systemctl is-active pmxcfs-backup.timer && systemctl start pmxcfs-backup")
        machine.run("ls /mnt/backup/pmxcfs-node1-*")


@pytest.fixture(scope="module")
def stock_image(bare, package):
    """The image of a host with the C daemon and the tools, without a database."""
    with booted(bare) as [machine]:
        offer_tools(machine, package)
        machine.run(f"apt-get install iproute2 {pack_the_c_daemon(machine)}")
        pid = machine.unit("MainPID")
        type_from("install.md", "Install a package file", machine)
        assert machine.unit("MainPID") == pid
        machine.run("systemctl stop pve-cluster && rm /var/lib/pve-cluster/*")
        machine.stop()
        yield machine.lab.image_of(machine.name)


@pytest.mark.parametrize("image", EITHER_IMAGE)
@pytest.mark.usefixtures("bare")
def test_the_tour_gets_a_file_back(image, request):
    with booted(request.getfixturevalue(image)) as [node]:
        node.until("systemctl is-active pve-cluster")
        pid = node.unit("MainPID")
        type_from("install.md", "Practise a restore", node)
        assert node.unit("MainPID") == pid


@pytest.mark.needs("reference")
def test_a_service_restarts_along_with_the_c_daemon(stock_image):
    with booted(stock_image) as [node]:
        node.until("systemctl is-active pve-cluster")
        unit = "[Service]\nExecStart=sleep infinity\nBindReadOnlyPaths=/etc/pve:/mnt\n"
        (node.disk / "etc/systemd/system/web.service").write_text(unit)
        node.run("systemctl daemon-reload && systemctl start web")
        type_from("administration.md", "Restart a service along with the daemon", node)
        node.run("systemctl restart pve-cluster")
        node.until("cat /proc/$(systemctl show --value -p MainPID web)/root/mnt/.version")


@pytest.mark.needs("reference")
def test_the_journal_shows_why_the_c_daemon_refuses_writes_or_does_not_start(stock_image):
    with booted(stock_image) as [node]:
        small = "mount -t tmpfs -o size=12m,mode=750 small /var/lib/pve-cluster"
        node.run(f"systemctl stop pve-cluster && {small} && systemctl start pve-cluster")
        node.run("cd /var/lib/pve-cluster; cat /dev/zero >filler; ! seq 99999 >/etc/pve/large")
        node.run("rm /var/lib/pve-cluster/filler; journalctl --sync; ! touch /etc/pve/probe")
        (cause,) = explained(node)["causes"]
        assert cause["sentence"].endswith("database or disk is full")
        node.run(f"{cause['fix']} && touch /etc/pve/probe")
        assert explained(node)["writable"]

        node.run("systemctl stop pve-cluster; touch /etc/pve/stray; ! systemctl start pve-cluster")
        said = explained(node)
        assert "fuse_mount error" in str(said["error"]["details"])
        node.run(said["causes"][0]["fix"])
        node.run(f"{explained(node)['error']['fix']} && touch /etc/pve/probe")


@pytest.mark.needs("reference")
def test_a_cluster_of_c_daemons_gets_a_dead_host_back_and_renames_it(stock_image):
    anew = "systemctl stop pve-cluster; rm /var/lib/pve-cluster/*; systemctl start pve-cluster"
    with clusters.running(stock_image, lambda _: anew) as machines:
        first, second, third = machines
        third.until("mkdir -p /etc/pve/nodes/node3/lxc && echo 'cores: 1' >/etc/pve/lxc/300.conf")
        third.run("pmxcfs-ctl backup /root && mv /root/*.tar.gz /root/backup.tar.gz")
        second.run("kill -STOP $(cat /run/pve-cluster.pid)")
        third.run(f"systemctl stop corosync; rm -r /etc/corosync/*; {anew}")
        first.until("pmxcfs-ctl explain | grep 'A single node with a hanging pmxcfs'")
        second.run(explained(second)["error"]["fix"])
        rejoin = recipe_named("restore.md", "Bring a node back into its cluster")
        type_recipe(with_any_plan(rejoin), [third])
        type_from("cluster.md", "Rename a host", third)
        are_well(*machines)
        type_from("install.md", "Remove the tools", first)
        first.run("touch /etc/pve/probe && grep cores /etc/pve/nodes/node4/lxc/300.conf")


@pytest.mark.needs("reference")
def test_a_host_switches_to_the_daemon_and_back_as_the_manual_says(stock_image):
    with booted(stock_image) as [node]:
        node.until("echo kept >/etc/pve/notes")
        type_from("backup.md", "Back up", node)
        type_from("upgrade.md", "Switch to the daemon and back", node)
        node.run("systemctl start pmxcfs-backup && pmxcfs-ctl status | grep 'the timer is on'")


@pytest.mark.parametrize("image", EITHER_IMAGE)
@pytest.mark.usefixtures("bare")
def test_git_gets_no_secret_and_restic_each_backup(image, request):
    with booted(request.getfixturevalue(image), 2) as [node, server]:
        node.until("touch /etc/pve/notes")
        for path, text in SECRETS.items():
            node.run(f"cd /etc/pve && mkdir -p $(dirname {path}) && printf %s '{text}' >{path}")
        type_from("backup.md", "Keep a history in git", node)
        node.run("echo 'cores: 4' >>/etc/pve/qemu-server/100.conf; rm /etc/pve/status.cfg")
        assert node.run("run-parts /etc/cron.hourly 2>&1 && run-parts /etc/cron.hourly 2>&1") == ""
        log = node.run("cd /root/pve-history && [ ! -e status.cfg ] && git log --patch")
        assert ("SECRET" in log, log.count("\nDate:")) == (False, 2)
        for line in ("+cores: 4", "-influxdb: graphs", "+keyboard: de", "+token:ann@pve!ci:0:1::"):
            assert line in log

        server.run("apt-get install openssh-server && mkdir -p /root/.ssh")
        node.run("apt-get install openssh-client && rm -rf /root/.ssh && mkdir /root/.ssh")
        node.run(f"cd /root/.ssh; ssh-keygen -t ed25519 -N '' -f id_ed25519; echo '{SSH}' >config")
        server.run(f"echo '{node.run('cat /root/.ssh/*.pub')}' >/root/.ssh/authorized_keys")
        type_from("backup.md", "Back up", node)
        type_from("backup.md", "Encrypt and upload each backup", node)
        node.run("diff -r /mnt/backup /root/fetched/mnt/backup")
        server.run("! grep -r pmxcfs-node1 /srv/restic && mv /srv/restic /srv/gone")
        node.run("! systemctl start pmxcfs-backup")
        assert "backup-failed" in [each["code"] for each in explained(node)["concerns"]]


HOST_FILES = {
    "/etc/modprobe.d/vfio.conf": "options vfio-pci ids=10de:1b80",
    "/etc/network/interfaces": "auto vmbr0",
    "/usr/local/bin/hook": "exit 0",
    "/etc/wireguard/wg0.conf": "PrivateKey",
}


@pytest.mark.parametrize("image", EITHER_IMAGE)
@pytest.mark.usefixtures("bare")
def test_a_host_is_rebuilt_from_its_archive(image, request, tmp_path):
    with booted(request.getfixturevalue(image)) as [old]:
        old.until("echo kept >/etc/pve/notes")
        for path, text in HOST_FILES.items():
            old.run(f"mkdir -p $(dirname {path}) && echo '{text}' >{path}")
        old.run("mkdir /usr/local/bin/share && mount -t tmpfs share /usr/local/bin/share")
        old.run("ln -s /etc/pve/notes /etc/resolv.new && mv /etc/resolv.new /etc/vzdump.conf")
        type_from("backup.md", "Back up further files", old)
        old.run("rm /var/backups/pmxcfs/* && kill -STOP $(cat /run/pve-cluster.pid)")
        old.run("timeout 60 systemctl start pmxcfs-backup; journalctl --sync")
        assert "share was not saved: it is on another" in old.run("journalctl -u pmxcfs-backup")
        old.run("cp /var/backups/pmxcfs/* /root/backup.tar.gz")
        shutil.copy(old.disk / "root/backup.tar.gz", tmp_path)

    with booted(request.getfixturevalue(image)) as [new]:
        new.until("touch /etc/pve/probe")
        shutil.copy(tmp_path / "backup.tar.gz", new.disk / "root")
        export = f"git -C {REPOSITORY} archive f362dc2a pmxcfs | tar x -C {new.disk}/root"
        subprocess.run(export, shell=True, check=True)
        release_0_7_0 = "cd /root && /usr/lib/pmxcfs*/bin/python -m pmxcfs.tools.ctl"
        assert " 0.7.0+checkout " in new.run(f"{release_0_7_0} --version")
        for program in (release_0_7_0, "pmxcfs-ctl"):
            new.run(f"rm -f /etc/pve/notes && {program} restore --yes /root/backup.tar.gz")
            assert new.run("cat /etc/pve/notes") == "kept"
            assert new.try_to(f"ls {' '.join(HOST_FILES)}").stdout == ""
        type_from("backup.md", "List, compare and extract host files", new)
        new.run("pmxcfs-db diff --host-files /root/backup.tar.gz / /etc/modprobe.d")
        new.run("cd /root/old-host && [ -e usr/local/bin/hook ] && [ ! -e etc/wireguard ]")
        new.run("grep -x -e pmxcfs -e pmxcfs-tools /root/old-packages")
