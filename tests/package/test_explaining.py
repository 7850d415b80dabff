"""`explain` finds why the service is not running, under a real systemd."""

import json

import pytest

pytestmark = [pytest.mark.needs("root"), pytest.mark.needs("fuse")]

INSTALL = "apt-get -q -y --no-install-recommends install /root/pmxcfs.deb"
STATE = "/var/lib/pve-cluster"
# systemd drops the job of the unit that the boot does not require. This one ends at once, so the
# cycle returns when the test starts multi-user.target again. Only then is the journal running.
EARLY_UNIT = """\
[Unit]
After=pve-cluster.service
Before=pve-cluster.service
[Service]
Type=oneshot
ExecStart=true
[Install]
RequiredBy=multi-user.target
"""


def explained(machine):
    return json.loads(machine.try_to("pmxcfs-ctl explain --json").stdout)


def test_a_start_that_systemd_has_dropped_to_break_an_ordering_cycle(machine):
    machine.run(INSTALL)
    units = machine.disk / "etc/systemd/system"
    (units / "early.service").write_text(EARLY_UNIT)
    machine.run("systemctl enable early.service && sync")
    machine.stop()
    machine.start()
    machine.run("systemctl start multi-user.target && journalctl --sync")
    assert machine.unit("ActiveState") == "inactive"
    said = explained(machine)["error"]
    assert "ordering cycle" in said["sentence"]
    assert "early.service" in " ".join(said["details"])
    machine.run(f"{said['fix']} && touch /etc/pve/probe && systemctl stop pve-cluster")
    assert "ordering cycle" not in json.dumps(explained(machine)), "it has run since"


def test_a_damaged_database_names_the_last_backup_and_no_clean_exit(machine):
    machine.run(f"{INSTALL} && echo 1 >/etc/pve/file && pmxcfs-ctl backup")
    archive = machine.run("ls /var/backups/pmxcfs/*.tar*")
    machine.run(f"systemctl stop pve-cluster && echo garbage >{STATE}/config.db")
    text = machine.try_to("pmxcfs-ctl explain 2>&1").stdout
    assert archive in text
    assert "cleanly" not in text


def test_a_host_that_replicates_by_raft_is_refused(machine):
    machine.run(f"{INSTALL} && touch {STATE}/raft.conf")
    for command in ("pmxcfs-ctl preflight", "systemctl restart pve-cluster"):
        assert machine.try_to(command).returncode != 0
    assert "Raft" in machine.run("journalctl -b -u pve-cluster")
    assert [each["code"] for each in explained(machine)["causes"]] == ["raft"]
    machine.run("! mountpoint /etc/pve")
