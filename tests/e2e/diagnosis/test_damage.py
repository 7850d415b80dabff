"""Damaged files are found by `explain` and by the backup, and the printed command repairs them.

These nodes have no Proxmox VE, so only the history or a backup shows that something is damage.
tests/pve/test_damage.py has the cases that need its answers.
"""

import json

import pytest

from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with

pytestmark = pytest.mark.lab_has("namespaces")

SET_UP = """
cd /etc/pve; mkdir -p nodes/node1/qemu-server /var/log/pve/tasks
printf 'dir: nas\\n\\tpath /nas\\n\\n' >storage.cfg
for id in 100 101; do echo "scsi0: nas:$id/vm-$id-0.raw" >nodes/node1/qemu-server/$id.conf; done
new_key="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node1"
$new_key -keyout /run/other.key -out /dev/null 2>/dev/null
$new_key -keyout /run/own.key 2>/dev/null >nodes/node1/pve-ssl.pem
cat /run/own.key >nodes/node1/pve-ssl.key
pmxcfs-ctl backup --keep 1; sleep 2
"""
DAMAGE = "cd /etc/pve; echo >storage.cfg; cat /run/other.key >nodes/node1/pve-ssl.key"


def answer(cook, command, status):
    ended = cook.shell("node1", f"pmxcfs-ctl {command} --json 2>/dev/null")
    assert ended.exit_status == status, ended.stdout
    return json.loads(ended.stdout)


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_damage_is_reported_until_the_printed_commands_have_repaired_it(make_lab, daemon):
    cook = Cook(lab_with(daemon, make_lab, 1))
    cook.run("node1", SET_UP)
    assert answer(cook, "explain", 0)["damage"] == []

    cook.run("node1", DAMAGE)
    first, second = (answer(cook, "backup --keep 1", 0) for _ in range(2))
    assert [each["unit"] for each in first["damage"]] == ["100", "101", "nodes/node1/pve-ssl.key"]
    assert [each["is_new"] for each in (*first["damage"], *second["damage"])] == 3 * [1] + 3 * [0]
    assert second["removed"] == [first["archive"]], "the last archive without the damage stays"
    assert [x["code"] for x in answer(cook, "status", 1)["findings"]["concerns"]] == [
        "backup-damage"
    ]
    if daemon == "ours":
        cook.until("node1", "pmxcfs-ctl metrics | grep -x 'pmxcfs_damaged_units 3.0'")

    said = answer(cook, "explain", 1)
    storage, key = said["concerns"]
    assert "last change of storage.cfg" in storage["details"][-1]
    assert cook.run("node1", "sed -n 2p /run/own.key").decode().strip() not in json.dumps(said)
    for each in (storage, key):
        cook.run("node1", f"{each['fix']} --yes")
    [notice] = answer(cook, "explain", 0)["notices"]
    cook.run("node1", f"{notice['fix']} && pmxcfs-ctl status")

    cook.run("node1", "echo 'lock: snapshot' >>/etc/pve/nodes/node1/qemu-server/100.conf")
    assert (
        b"guest 100 has the lock" in cook.shell("node1", "pmxcfs-ctl status | grep ^locks").stdout
    )
    assert [each["fix"] for each in answer(cook, "explain", 1)["concerns"]] == ["qm unlock 100"]
