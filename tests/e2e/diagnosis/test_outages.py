"""An outage ends if one follows `explain`, also after the useless things that people try first.

The machines have systemd, and either daemon. The join that pvecm aborts is in tests/pve.
"""

import subprocess

import pytest
from pmxcfs_lab.plan import WITNESS, Options

from pmxcfs.core.advice import Condition
from tests.e2e.diagnosis.ha_machines import image
from tests.e2e.diagnosis.on_call import (
    EXPECT_ONE,
    START_AGAIN,
    WRITE,
    OnCall,
    image_with_the_c_daemon,
)
from tests.e2e.stock import EITHER_DAEMON

pytestmark = [pytest.mark.lab_has("namespaces"), pytest.mark.tier("release")]

LOGS_AS_ON_PROXMOX = "s/to_syslog: no/to_syslog: yes/; s/to_logfile: yes/to_logfile: no/"
DROP = (
    "nft 'add table inet t; add chain inet t c { type filter hook input priority 0; }; "
    "add rule inet t c udp dport 5405 drop'"
)
OFFER_PACKAGE = """mkdir /srv/repo && cd /srv/repo && mv /root/library.deb . &&
{ dpkg-deb -f library.deb; echo Filename: ./library.deb; echo Size: $(stat -c %s library.deb)
  echo SHA256: $(sha256sum <library.deb | cut -c-64); } >Packages &&
rm -f /etc/apt/sources.list.d/* &&
echo deb [trusted=yes] file:/srv/repo ./ >/etc/apt/sources.list &&
apt-get -qq update"""


@pytest.fixture(params=EITHER_DAEMON)
def daemon(request):
    return request.param


@pytest.fixture
def start(make_lab, daemon, tmp_path):
    labs = []

    def start(count, **settings):
        root = image() if daemon == "ours" else image_with_the_c_daemon(tmp_path / "layer")
        labs.append(make_lab(count, options=Options(image=root, crypto=True, **settings)))
        return OnCall(labs[-1])

    yield start
    for lab in labs:
        lab.down()


def reconfigure(admin, edit=""):
    script = f"{edit}; {LOGS_AS_ON_PROXMOX}; s/config_version: .*/config_version: 9/"
    admin.run("node1", f"sed -E '{script}' /etc/pve/corosync.conf >/etc/pve/corosync.conf.new")
    admin.run("node1", "mv /etc/pve/corosync.conf.new /etc/pve/corosync.conf")
    for node in admin.nodes:
        admin.until(node, "grep 'config_version: 9' /etc/corosync/corosync.conf")
    admin.everywhere("systemctl stop corosync")
    admin.everywhere("systemctl restart corosync pve-cluster")


def test_local_mode_ends_after_a_failed_start_has_removed_the_pid_file(start):
    admin = start(2)
    admin.run("node2", "systemctl stop pve-cluster corosync; pmxcfs -l >/dev/null 2>&1")
    admin.attempt("node2", START_AGAIN)
    admin.attempt("node2", EXPECT_ONE)
    admin.obey("node2", "local mode", knowing=Condition.MAJORITY_RUNS)
    admin.assert_healthy()


def test_a_start_that_has_failed_is_only_advised_again_without_its_cause(start, daemon, tmp_path):
    admin = start(1)
    package = "libfuse3-3" if daemon == "ours" else "librrd8"
    subprocess.run(["apt-get", "-qq", "download", package], cwd=tmp_path, check=True)
    admin.lab.write("node1", "/root/library.deb", next(tmp_path.glob("*.deb")).read_bytes())
    admin.run("node1", OFFER_PACKAGE)

    def break_start(command):
        admin.run("node1", f"systemctl stop pve-cluster && {command}")
        admin.attempt("node1", f"{START_AGAIN}; systemctl reset-failed; {START_AGAIN}")

    break_start(f"rm $(dpkg -L {package} | grep '[.]so')")
    admin.obey("node1", r"lib\S+ is missing")
    # systemd may still be retrying, and then starts the daemon by itself.
    admin.until("node1", "systemctl is-active pve-cluster | grep -x -e active -e failed")
    if admin.attempt("node1", "systemctl is-active pve-cluster").exit_status:
        admin.obey("node1", "systemctl start")
    admin.assert_healthy()

    break_start("mv /usr/bin/pmxcfs /root")
    assert "start" not in str(admin.finding("node1", "/usr/bin/pmxcfs is missing")["fix"])
    admin.run("node1", "mv /root/pmxcfs /usr/bin")
    admin.obey("node1", "systemctl start")
    admin.until("node1", WRITE)

    folder = "/etc/systemd/system/pve-cluster.service.d"
    drop_in = f"printf '[Service]\\nExecStartPre=ls /no-such-share\\n' >{folder}/wait.conf"
    break_start(f"mkdir -p {folder} && {drop_in} && systemctl daemon-reload")
    finding = admin.finding("node1", "no-such-share")
    assert finding["fix"] is None
    assert "cleanly" not in str(finding)


def test_the_survivor_of_two_node_becomes_writable_after_a_reboot(start):
    admin = start(2, corosync=(("quorum.two_node", "1"),))
    admin.assert_healthy()
    admin.lab.power_off("node1")
    admin.finding("node2", "two_node.*writable too")
    admin.until("node2", WRITE)
    admin.lab.reboot("node2")
    admin.attempt("node2", START_AGAIN)
    admin.obey("node2", "wait_for_all", knowing=Condition.OTHERS_ARE_OFF)
    admin.until("node2", WRITE)
    admin.lab.boot("node1")
    admin.assert_healthy()


def start_with_device(start):
    admin = start(2, qdevice=True)
    reconfigure(admin)
    for node in admin.nodes:  # its start can fail while corosync forms the ring
        admin.until(node, "corosync-quorumtool -s | grep '^Nodes: *2'")
    admin.everywhere("systemctl start corosync-qdevice")
    admin.assert_healthy()
    return admin


def test_a_node_becomes_writable_without_its_peer_and_its_qdevice(start):
    admin = start_with_device(start)
    admin.lab.power_off([WITNESS, "node1"])
    admin.until("node2", "corosync-quorumtool -s | grep 'Quorate: *No'")
    admin.attempt("node2", f"{START_AGAIN}; {EXPECT_ONE}")
    admin.obey("node2", "no quorum.*QDevice", knowing=Condition.OTHERS_ARE_OFF)
    admin.until("node2", WRITE)
    admin.finding("node2", "quorum is forced")
    admin.lab.boot(WITNESS)
    admin.lab.boot("node1")
    admin.obey("node2", "QDevice.*taken away")
    admin.assert_healthy()
    admin.lab.power_off("node1")
    admin.finding("node2", "do not take part")
    admin.until("node2", WRITE)


def test_a_stopped_qdevice_is_started_instead_of_forcing_quorum(start):
    admin = start_with_device(start)
    # If the peer is only cut off, it keeps the device's vote.
    admin.run("node1", "systemctl stop corosync-qdevice")
    admin.run("node2", f"{DROP}; ip route add blackhole 10.97.0.1")
    admin.until("node2", WRITE)
    admin.obey("node1", "no quorum.*corosync-qdevice is not running")
    admin.finding("node1", "no quorum.*votes for other nodes")
    admin.run("node2", WRITE)

    admin.run("node1", "systemctl stop corosync-qdevice")
    admin.lab.power_off("node2")
    admin.attempt("node1", f"{START_AGAIN}; {EXPECT_ONE}")
    admin.obey("node1", "no quorum.*corosync-qdevice is not running")
    admin.until("node1", WRITE)


def use_ipv6(admin):
    for node in admin.nodes:
        admin.addresses[node] = f"fd00:97::{node[-1]}"
        admin.run(node, "cd /proc/sys/net/ipv6/conf/eth0; echo 0 >disable_ipv6")
        admin.run(node, "cd /proc/sys/net/ipv6/conf/eth0; echo 1 >keep_addr_on_down")
        admin.run(node, f"ip address add {admin.addresses[node]}/64 dev eth0 nodad")
    reconfigure(admin, "s/10.97.0./FD00:0097:0::/")  # not as the kernel writes it


def use_names(admin):
    admin.everywhere("for n in 1 2; do echo 10.97.0.$n ring$n; done >>/etc/hosts")
    reconfigure(admin, "s/10.97.0./ring/")


@pytest.mark.parametrize("use_addresses", [use_ipv6, use_names])
def test_faults_of_the_network_are_found_with_any_kind_of_address(start, use_addresses):
    admin = start(2)
    use_addresses(admin)
    admin.assert_healthy()

    admin.run("node2", "ip link set eth0 down")
    admin.attempt("node2", START_AGAIN)
    admin.obey("node2", "the interface eth0")
    admin.until("node2", WRITE)

    admin.run("node2", DROP)
    admin.finding("node2", "a firewall rule")
    admin.run("node2", "nft delete table inet t; corosync-keygen; systemctl restart corosync")
    admin.obey("node2", "different keys", knowing=Condition.PEER_IS_RIGHT)
    admin.until("node2", WRITE)

    admin.lab.power_off("node1")
    assert "MTU" not in str(admin.finding("node2", "no quorum"))
    admin.obey("node2", "no quorum", knowing=Condition.OTHERS_ARE_OFF)
    admin.until("node2", WRITE)


def test_a_ring_name_that_resolves_wrongly_is_named(start):
    admin = start(2)
    use_names(admin)
    admin.run("node2", "cp /etc/hosts /root/hosts")
    for edit, words in (
        ("/ring1/d", "ring1 does not resolve"),
        ("s/.* ring2/127.0.1.1 ring2/", "ring2 resolves to 127.0.1.1"),
        ("s/.* ring1/10.97.0.77 ring1/", "ring1 resolves to 10.97.0.77"),
    ):
        admin.until("node2", WRITE)
        admin.run("node2", f"sed '{edit}' /root/hosts >/etc/hosts")
        admin.attempt("node2", f"systemctl restart corosync; {START_AGAIN}")
        admin.obey("node2", words, knowing=Condition.NAME_IS_WRONG)
    admin.run("node2", "grep -v ring1 /root/hosts >/etc/hosts; ! systemctl restart corosync")
    admin.run("node2", "cp /root/hosts /etc/hosts")
    admin.obey("node2", "is available now")
    admin.until("node2", WRITE)


def test_removing_a_host_succeeds_with_a_long_token(start):
    admin = start(3, token_ms=10_000)
    for name in ("node3", "node2"):
        admin.run("node1", f"pmxcfs-ctl cluster remove {name}", "...has been removed...")
    admin.run("node1", WRITE)


def test_the_last_node_removes_two_dead_hosts(start):
    admin = start(3)
    admin.lab.power_off(["node2", "node3"])
    admin.finding("node1", "no quorum")
    for name in ("node2", "node3"):
        admin.run("node1", f"pmxcfs-ctl cluster remove --yes {name}", "...has been removed...")
    admin.run("node1", WRITE)


def test_lost_guests_are_named_until_the_printed_command_has_brought_them_back(start):
    admin = start(2)
    for node, vmids in (("node1", "100 101 102"), ("node2", "200 201")):
        create = f"for id in {vmids}; do echo hostname: ct$id >/etc/pve/lxc/$id.conf; done"
        admin.run(node, f"mkdir -p /etc/pve/nodes/{node}/lxc && {create}")
    admin.until("node1", "grep ct201 /etc/pve/nodes/node2/lxc/201.conf")
    admin.run("node1", "pmxcfs-ctl backup && rm /etc/pve/lxc/102.conf && pmxcfs-ctl explain")
    guests = admin.run("node1", "cat /etc/pve/nodes/*/lxc/*0[01].conf")
    for accident in ("rm -r /etc/pve/nodes/node2", "rm /etc/pve/nodes/*/lxc/*"):
        admin.run("node1", f"pmxcfs-ctl backup && {accident}")
        admin.attempt("node1", "pmxcfs-ctl backup --keep 1")
        admin.run("node1", "! pmxcfs-ctl explain >/dev/null")
        admin.run("node1", f"echo y | {admin.finding('node1', '200, 201')['fix']}")
        admin.run("node1", "cat /etc/pve/nodes/*/lxc/*0[01].conf", guests)
        admin.run("node1", "pmxcfs-ctl explain")


def test_a_restored_host_is_told_that_its_nightly_backup_is_off(start):
    admin = start(1)
    admin.run("node1", "pmxcfs-ctl backup /root && systemctl stop pve-cluster corosync")
    admin.run("node1", "rm -r /var/lib/pve-cluster/* /etc/corosync/*; systemctl start pve-cluster")
    admin.run("node1", "pmxcfs-ctl restore --yes /root/pmxcfs-*.tar.gz")
    admin.until("node1", "pmxcfs-ctl explain", "...its nightly backup is off...")
    admin.run("node1", "pmxcfs-ctl backup --enable /root && ! pmxcfs-ctl explain | grep nightly")
