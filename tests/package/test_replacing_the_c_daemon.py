"""Our package replaces the C daemon's, and its removal restores that one, without data loss."""

import pytest

from tests.package.c_daemon import (
    assert_c_daemon_is_restored,
    assert_c_daemon_runs,
    assert_ours_runs,
    pack,
    pack_the_c_daemon,
)

pytestmark = [pytest.mark.needs("root"), pytest.mark.needs("fuse")]

OURS = "apt-get -q -y --no-install-recommends install /root/pmxcfs.deb"
PATHS = (
    "/usr/bin/pmxcfs",
    "/usr/share/man/man8/pmxcfs.8.gz",
    "/lib/systemd/system/pve-cluster.service",
)


def fingerprint(machine):
    return machine.run(f"sha256sum {' '.join(PATHS)}; dpkg-divert --list '*pve*' '*pmxcfs*'")


def test_package_replaces_a_running_c_daemon_and_removal_restores_it(machine):
    machine.run(f"dpkg -i {pack(machine, '1')}")
    before = fingerprint(machine)
    assert machine.run("systemctl is-active pve-cluster") == "active"

    machine.run(OURS)
    assert machine.unit("Type") == "notify"
    assert machine.run("systemctl is-active pve-cluster") == "active"
    machine.run("echo ours >/etc/pve/file && mountpoint /etc/pve && pmxcfs --version")
    assert "# 1" in machine.run("cat /usr/bin/pmxcfs.pve-cluster")

    machine.run("apt-get -q -y purge pmxcfs")
    assert fingerprint(machine) == before
    assert machine.unit("Type") == "forking"
    assert machine.run("systemctl is-active pve-cluster") == "active"
    assert machine.run("systemctl is-enabled pve-cluster") == "enabled"
    machine.run("test -s /var/lib/pve-cluster/config.db")


@pytest.mark.tier("ci")
def test_the_c_daemon_runs_until_ours_can_start_and_returns_on_removal(c_node):
    running = c_node.unit("MainPID")
    c_node.run("dpkg-deb -x /root/pmxcfs.deb /root/x && /root/x/usr/lib/pmxcfs/preflight")
    output = c_node.run(f"chown www-data /var/lib/pve-cluster && {OURS} 2>&1")
    assert "chown root /var/lib/pve-cluster" in output
    assert c_node.unit("MainPID") == running
    c_node.run("systemctl daemon-reload && systemctl restart pve-cluster")
    assert_c_daemon_runs(c_node)

    # No check can find this fault.
    c_node.run("chown root /var/lib/pve-cluster && sed -i '1a exit(1)' /usr/lib/pmxcfs/bin/pmxcfs")
    assert "THE C DAEMON RUNS AGAIN" in c_node.run("dpkg-reconfigure pmxcfs 2>&1")
    assert_c_daemon_runs(c_node)

    c_node.run("dpkg -i /root/pmxcfs.deb")
    assert_ours_runs(c_node)
    c_node.run(f"dpkg -i {pack(c_node, '10.0.0', unit_directory='usr/lib')}")
    assert_ours_runs(c_node)
    for command in ("pmxcfs-ctl status", "pmxcfs-ctl explain", "journalctl -u pve-cluster"):
        c_node.until(f"{command} | grep 'not tested with pve-cluster 10.0.0'")

    c_node.run("systemctl set-environment PATHS=/etc/pve && systemctl start pmxcfs-watch@any")
    c_node.run("apt-get -q -y remove pmxcfs && ! systemctl is-active pmxcfs-watch@any")
    assert_c_daemon_is_restored(c_node)


def test_a_forking_type_and_a_host_name_that_prevents_a_rollback_are_refused(c_node):
    running = c_node.unit("MainPID")
    drop_in = c_node.disk / "etc/systemd/system/pve-cluster.service.d/override.conf"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nType=forking\n")
    c_node.run("cp /etc/hosts /root && echo 127.0.1.1 node1 >/etc/hosts && systemctl daemon-reload")
    output = c_node.run(f"{OURS} 2>&1")
    assert "sets Type=forking" in output
    assert "could not start again for a rollback" in output
    assert c_node.unit("MainPID") == running
    c_node.run("grep -q stand-in /usr/bin/pmxcfs || pmxcfs-ctl status | grep 'with the C daemon'")

    drop_in.write_text("[Service]\nExecStart=\nExecStart=/usr/bin/pmxcfs -f\n")
    c_node.run("cp /root/hosts /etc && systemctl daemon-reload && systemctl stop pve-cluster")
    assert "quorum and HA were not checked" in c_node.run("dpkg-reconfigure pmxcfs")
    assert_ours_runs(c_node)


def test_the_c_daemon_returns_if_ours_hangs_at_its_start(c_node):
    c_node.run("dpkg --unpack /root/pmxcfs.deb")
    c_node.run("sed -i '1a import signal; signal.pause()' /usr/lib/pmxcfs/bin/pmxcfs")
    assert "THE C DAEMON RUNS AGAIN" in c_node.run("dpkg --configure pmxcfs 2>&1")
    running = c_node.unit("MainPID")
    c_node.run("dpkg --remove pmxcfs")
    assert_c_daemon_is_restored(c_node)
    assert c_node.unit("MainPID") == running


def test_ours_stays_if_the_c_daemon_cannot_start(c_node):
    c_node.run(f"{OURS} && cp /bin/false /usr/bin/pmxcfs.pve-cluster")
    assert "THE C DAEMON DOES NOT START" in c_node.run("! apt-get -q -y remove pmxcfs 2>&1")
    assert_ours_runs(c_node)


def test_a_rollback_after_a_crash_keeps_the_last_changes(c_node):
    c_node.run(f"{OURS} && sed -i '1a exit(65)' /usr/lib/pmxcfs/bin/pmxcfs")
    c_node.run("unshare -m sh -c 'umount -l /etc/pve && touch /etc/pve/stray'")
    c_node.run("echo acknowledged >/etc/pve/last && kill -KILL $(cat /run/pve-cluster.pid)")
    c_node.until("systemctl is-failed pve-cluster")
    c_node.run("apt-get -q -y remove pmxcfs")
    assert_c_daemon_is_restored(c_node)
    c_node.run("cd /var/lib/pve-cluster && grep -q acknowledged config.db && ls found-*/stray")


def test_ours_keeps_running_and_stays_enabled_without_pve_cluster(c_node):
    c_node.run(OURS)
    for action in ("remove", "purge"):
        c_node.run(f"apt-get -q -y {action} pve-cluster && systemctl is-enabled pve-cluster")
        assert_ours_runs(c_node)


@pytest.mark.parametrize("unit_directory", ["lib", "usr/lib"])
def test_c_daemon_upgrades_are_diverted_and_restored(machine, unit_directory):
    machine.run(OURS)
    machine.run("echo kept >/etc/pve/file")
    for version in ("1", "2"):
        machine.run(f"dpkg -i {pack(machine, version, unit_directory=unit_directory)}")
        assert machine.run("pmxcfs --version").startswith("pmxcfs ")
        assert machine.unit("Type") == "notify"
        assert machine.run("cat /etc/pve/file") == "kept"
        assert f"# {version}" in machine.run("cat /usr/bin/pmxcfs.pve-cluster")
    machine.run("dpkg -i /root/pmxcfs.deb")
    machine.run("apt-get -q -y remove pmxcfs")
    assert "# 2" in machine.run("cat /usr/bin/pmxcfs")
    assert machine.run("cat /usr/share/man/man8/pmxcfs.8.gz") == "2"
    assert machine.unit("Description") == "a C daemon's unit"
    assert (
        machine.run("find / -xdev -name '*.pve-cluster*' -o -xdev -name '*.dpkg-divert.tmp'") == ""
    )


@pytest.mark.parametrize("directories", [("lib", "usr/lib"), ("lib", "lib", "usr/lib", "usr/lib")])
def test_c_daemon_unit_survives_a_change_of_its_path(machine, directories):
    """From Debian 12 to 13, and Proxmox VE 8 to 9: the old package's unit has the other name."""
    machine.run(f"dpkg -i {pack(machine, '0', unit_directory=directories[0])}")
    machine.run(OURS)
    for version, directory in enumerate(directories[1:], start=1):
        machine.run(f"dpkg -i {pack(machine, str(version), unit_directory=directory)}")
        assert machine.unit("Type") == "notify"
    machine.run("apt-get -q -y remove pmxcfs")
    assert machine.unit("Description") == "a C daemon's unit"
    assert machine.run("systemctl is-active pve-cluster") == "active"
    assert machine.run("dpkg --verify pve-cluster") == ""
    assert machine.run("find / -xdev -name '*.pve-cluster*'") == ""


def test_package_is_not_unpacked_without_its_dependencies(machine):
    machine.run(f"dpkg -i {pack(machine, '1')}")
    before = fingerprint(machine)
    refused = machine.try_to("dpkg -i /root/pmxcfs.deb")
    assert refused.returncode != 0
    assert "pre-dependency problem" in refused.stdout + refused.stderr
    assert fingerprint(machine) == before


def test_running_c_daemon_is_left_alone_if_ours_would_refuse_the_database(
    machine,
):
    machine.run(f"dpkg -i {pack(machine, '1')}")
    machine.run("mkdir -p /var/lib/pve-cluster; echo junk >/var/lib/pve-cluster/config.db")
    running = machine.run("cat /run/pve-cluster.pid")
    ended = machine.try_to(OURS)
    assert ended.returncode == 0
    assert "the old daemon was left running" in ended.stdout + ended.stderr
    machine.run(f"kill -0 {running}")
    assert machine.run("cat /var/lib/pve-cluster/config.db") == "junk"

    machine.run("apt-get -q -y remove pmxcfs")
    running = machine.run("cat /run/pve-cluster.pid")
    assert "was left running" in machine.run(f"{OURS} 2>&1"), "the second time too"
    machine.run(f"kill -0 {running}")


def test_removal_restores_the_c_daemon_even_if_ours_has_failed(machine):
    machine.run(f"dpkg -i {pack(machine, '1')}")
    machine.run(OURS)
    machine.run("systemctl stop pve-cluster; echo junk >/var/lib/pve-cluster/config.db")
    machine.try_to("systemctl start pve-cluster")
    assert machine.unit("ActiveState") == "failed"
    machine.run("apt-get -q -y remove pmxcfs")
    assert machine.run("systemctl is-active pve-cluster") == "active"
    assert machine.unit("Type") == "forking"


@pytest.mark.needs("reference")
def test_real_c_daemon_and_ours_read_each_others_data(machine):
    package = pack_the_c_daemon(machine)
    machine.run(f"dpkg -i {package}")
    machine.run("mkdir /etc/pve/priv && echo by the C daemon >/etc/pve/priv/first")

    machine.run(OURS)
    assert machine.run("cat /etc/pve/priv/first") == "by the C daemon"
    machine.run("echo by ours >/etc/pve/priv/second")

    machine.run("apt-get -q -y purge pmxcfs")
    assert machine.run("readlink /proc/$(cat /run/pve-cluster.pid)/exe") == "/root/reference"
    assert machine.run("cat /etc/pve/priv/first /etc/pve/priv/second") == "by the C daemon\nby ours"
