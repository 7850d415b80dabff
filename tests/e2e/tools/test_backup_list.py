"""Beside either daemon, backups are listed, and the last good one outlives an accident."""

import json
from pathlib import Path

import pytest

from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

BACK_UP = "pmxcfs-ctl backup /mnt/backup"


@pytest.mark.tier("release")
@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_the_list_shows_a_removal_and_status_names_the_last_good_backup(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 1))
    cook.until("node1", "pmxcfs-ctl status | grep '^backup *none; the timer is off'")
    cook.run("node1", "mkdir -p /mnt/backup /etc/pve/nodes/node1/lxc")
    cook.run("node1", "cd /etc/pve; echo a | tee lxc/200.conf lxc/201.conf storage.cfg")
    cook.run("node1", f"{BACK_UP} && rm /etc/pve/lxc/201.conf && echo b >/etc/pve/storage.cfg")
    good = json.loads(cook.run("node1", f"{BACK_UP} --json 2>/dev/null"))
    assert good["lost"] == []
    cook.carry_out(recipe_named("backup.md", "List the backups"))

    cook.run("node1", f"rm -r /etc/pve/nodes/node1 && {BACK_UP} --keep 1 && {BACK_UP} --keep 1")
    status = cook.shell("node1", "pmxcfs-ctl status").stdout.decode()
    assert f"the last good one is {good['archive']}" in status, status
    name = Path(good["archive"]).name
    cook.run("node1", f"pmxcfs-db extract /mnt/backup/{name} /mnt/old /etc/pve/lxc/200.conf")
    assert cook.run("node1", "cat /mnt/old/200.conf") == b"a\n"
    cook.run("node1", f"$({BACK_UP} 2>&1 | grep '^ *pmxcfs-ctl restore') --yes")
    assert cook.run("node1", "cat /etc/pve/lxc/200.conf") == b"a\n"
    assert json.loads(cook.run("node1", f"{BACK_UP} --json 2>/dev/null"))["lost"] == []
    lab.down()
