"""Each lesser trouble is reported, and its advice is harmless. test_emergencies.py has the rest."""

import shlex

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.catalogue import from_words
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service

from tests.e2e.diagnosis.emergencies import edit_conf
from tests.e2e.diagnosis.ha_machines import image
from tests.e2e.diagnosis.judge import assert_findings
from tests.e2e.diagnosis.pasting import as_on_proxmox, paste_all_advice
from tests.e2e.nodes import PYTHON, stopped
from tests.e2e.recipes import Cook

pytestmark = [pytest.mark.lab_has("namespaces"), pytest.mark.tier("release")]

DATABASE = "/var/lib/pve-cluster/config.db"
QUIETLY = "</dev/null >/dev/null 2>&1 &"
UNKNOWN_REQUEST = "from pmxcfs_lab.ipc_client import *; IpcConnection().ask(99)"
MANY_WRITERS = """
import os, threading, time
files = [os.open(f"/etc/pve/many-{n}", os.O_CREAT | os.O_WRONLY) for n in range(600)]
open("/run/opened", "w").close()
while not os.path.exists("/run/go"): time.sleep(0.1)
for file in files: threading.Thread(target=os.write, args=(file, b"x")).start()
"""


def python(code):
    return f"{PYTHON} -c {shlex.quote(code)}"


def test_the_troubles_of_a_single_host(make_lab):
    lab = make_lab(1, local=True)
    cook = Cook(lab)

    def stage(name, script, *codes):
        cook.run("node1", script)
        assert_findings(lab, "node1", name, *codes)

    stage("healthy-standalone", "mkdir -p /etc/pve/priv/lock /run/bound")
    cook.run("node1", "echo 'mkdir /etc/pve/priv/lock/job; sleep 1' >job; sh job")
    # The manager's lock is never renewed. If it counted, the node would still be late below.
    locks = "cd /etc/pve/priv/lock; mkdir ha_agent_node1_lock ha_manager_lock"
    stage("dead-lock-holder", locks, "lock-holder-dead")
    stage("stopped", "mount --bind /etc/pve /run/bound; systemctl stop pve-cluster", "not-running")
    cook.run("node1", "touch /etc/pve/stray; systemctl start pve-cluster")
    cook.shell("node1", python(UNKNOWN_REQUEST))
    stage(
        "untidy",
        "cd /etc/pve; mkdir -p ha/resources.cfg nodes/old/lxc; touch nodes/old/lxc/100.conf; "
        "for n in $(seq 104); do dd if=/dev/zero of=large-$n bs=1M count=1; done; "
        "pmxcfs-ctl debug on; mount -t tmpfs -o size=1m small /dev/shm",
        *("near-limit", "ipc", "unknown-request", "ha-lock-late", "lock-old", "guests-unchecked"),
        *("stray-guests", "found-below-mount", "large-file", "debug", "dead-mount"),
    )
    cook.run("node1", "umount /dev/shm /run/bound; pmxcfs-ctl debug off; rm /etc/pve/large-*")
    stage("ha-lock-was-late", "touch /etc/pve/priv/lock/ha_agent_node1_lock", "ha-lock-was-late")
    stage("hanging", "kill -STOP $(cat /run/pve-cluster.pid)", "hangs")
    paste_all_advice(lab, cook, None)
    stage("database-removed", f"rm {DATABASE}; echo >/etc/pve/f || true", "database-failed")
    stage("new-database", "systemctl restart pve-cluster", "new-database")
    cook.run("node1", f"pmxcfs-db snapshot {DATABASE} /root/old.db; echo 1 >/etc/pve/f")
    cook.run("node1", "systemctl restart pve-cluster; echo 2 >/etc/pve/g; sync /etc/pve/g")
    lab.kill("node1", [Service.PMXCFS])
    replace = f"cp /root/old.db {DATABASE}; systemctl start pve-cluster"
    stage("database-replaced-after-a-crash", replace, "left-out-journal")
    stage(
        "unmounted", f"(cd /etc/pve; sleep 60) {QUIETLY} sleep 1; umount -l /etc/pve", "not-mounted"
    )
    lab.down()


def test_the_troubles_of_a_cluster(make_lab):
    lab = make_lab(3, options=Options(disk=True, links=2))
    cook = Cook(lab)
    cook.connect(*lab.plan.names)
    as_on_proxmox(lab, cook)
    assert_findings(lab, "node1", "healthy-cluster")
    cook.run(
        "node1", f"{python(MANY_WRITERS)} {QUIETLY} until [ -e /run/opened ]; do sleep 1; done"
    )
    assert_findings(lab, "node2", "healthy-after-a-burst")
    with stopped(lab, "node2", "node3"):
        cook.run("node1", f"sh -c 'until [ -e /run/go ]; do sync /etc/pve/.debug; done' {QUIETLY}")
        assert_findings(lab, "node1", "daemons-hang", "members-missing", "fsync-waits")
        lab.kill("node2", [Service.PMXCFS])
        cook.run("node1", "touch /run/go")
        assert_findings(lab, "node1", "synchronisation-blocks", "not-synced", "busy")
    cook.run("node3", f"systemctl stop pve-cluster; rm {DATABASE}*; systemctl start pve-cluster")
    assert_findings(lab, "node3", "new-database", "not-met")
    cook.run("node2", "systemctl start pve-cluster")
    lab.wait()
    from_words("clock_skew", ["node=2", "offset_s=3600"]).inject(lab)
    lab.wait()
    cook.run("node1", edit_conf("s/totem {/&\\n tokne: 5000\\n rrp_mode: passive/"))
    cook.shell("node1", edit_conf("s/nodeid: 2/nodeid: 1/"))
    device = "s/^quorum {/&\\n device {\\n model: net\\n }/"
    cook.run("node1", f"sleep 3; sed -i '{device}' /etc/corosync/corosync.conf")
    codes = ("doubtful", "edited", "not-taken", "ignored")
    codes = ("device", "clock", *(f"corosync-conf-{each}" for each in codes))
    assert_findings(lab, "node1", "careless-edits", *codes)
    moved = "sed 's/.2 node2/.22 node2 pve2/' /run/hosts >/etc/hosts; hostname pve2"
    cook.run("node2", f"{moved}; systemctl restart pve-cluster; ip address flush dev eth1")
    cook.run("node1", "echo 'ct: 100' >/etc/pve/ha/resources.cfg")
    codes = ("other-name", "hosts-address", "other-address", "guest-without-conf")
    assert_findings(lab, "node2", "moved-and-renamed", *codes)
    DiskStall("node3").inject(lab)
    cook.run("node1", "echo 1 >/etc/pve/f")
    assert_findings(lab, "node3", "disk-stalls", "disk-behind")
    assert_findings(lab, "node1", "disk-stalls", "disk-elsewhere")
    paste_all_advice(lab, cook, None)
    DiskStall("node3").heal(lab)
    from_words("disk_full", ["node=3"]).inject(lab)
    cook.run("node1", "echo 2 >/etc/pve/f")
    assert_findings(lab, "node3", "disk-full", "database-behind")
    lab.down()


def test_what_preflight_finds(make_lab):
    binaries = dict.fromkeys(("node1", "node2"), PYTHON.removesuffix("python") + "pmxcfs")
    lab = make_lab(2, binaries=binaries, options=Options(image=image()))

    def stage(name, script, *codes):
        lab.run("node1", "sh", "-ec", script)
        assert_findings(lab, "node1", name, *codes, probe="takeover_probe.py")

    stage("healthy-takeover", "true")
    unit = "/etc/systemd/system/pve-cluster.service.d"
    stage(
        "takeover-of-a-customised-host",
        "mkdir /etc/pve/ha; echo 'vm: 100' >/etc/pve/ha/resources.cfg; "
        "echo DAEMON_OPTS=--new >/etc/default/pmxcfs; "
        f"mkdir -p {unit}; printf '[Service]\\nType=forking\\n' "
        f">{unit}/zz.conf; systemctl daemon-reload",
        *("drop-in", "options", "ha-active"),
    )
    lab.stop("node2")
    stage("takeover-without-quorum", f"rm {unit}/zz.conf; systemctl daemon-reload", "no-quorum")
    stage("takeover-of-a-stopped-host", "systemctl stop pve-cluster", "not-running")
    lab.down()


def test_a_power_failure_is_a_reset_but_a_reboot_with_a_separate_var_log_is_not(make_lab):
    binaries = {"node1": PYTHON.removesuffix("python") + "pmxcfs"}
    lab = make_lab(1, binaries=binaries, options=Options(image=image()))
    mount = "mkdir -p /srv/log/journal; cp -a /var/log /srv; "
    mount += "echo '/srv/log /var/log none bind' >>/etc/fstab"
    lab.run("node1", "sh", "-ec", mount)
    for _ in range(2):  # the first boot mounts it
        lab.reboot("node1")
        lab.wait()
    assert lab.run("node1", "findmnt", "/var/log")
    assert lab.run("node1", "journalctl", "-q", "-b-1", "UNIT=sysinit.target")
    assert not lab.run("node1", "journalctl", "-q", "-b-1", "UNIT=shutdown.target")
    assert_findings(lab, "node1", "healthy-after-a-reboot")
    lab.run("node1", "journalctl", "--sync")
    lab.power_off("node1")
    lab.boot("node1")
    assert_findings(lab, "node1", "power-failure", "reset")
    lab.down()


def test_a_removed_host_that_keeps_sending(make_lab):
    lab = make_lab(3, options=Options(crypto=True))
    cook = Cook(lab)
    conf = "/etc/corosync/corosync.conf"
    cook.run("node3", f"cp {conf} /root/old.conf; systemctl stop pve-cluster corosync")
    lab.wait(["node1", "node2"])
    cook.run("node1", "pmxcfs-ctl cluster remove node3 --yes")
    cook.run("node3", f"cp /root/old.conf {conf}; systemctl start corosync")
    assert_findings(lab, "node1", "removed-host-sends", "foreign-packets")
    new_key = "head -c 256 /dev/urandom >/etc/corosync/authkey"
    cook.run("node3", f"systemctl stop corosync; {new_key}; systemctl start corosync")
    assert_findings(lab, "node1", "stranger-sends", "foreign-packets")
    cook.run("node3", "systemctl stop corosync")
    eventually(lambda: b"10.97.0.3" not in lab.run("node1", "pmxcfs-ctl", "explain"), within_s=60)
