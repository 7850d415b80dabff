"""The nightly backup's unit, on a machine with systemd."""

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.nodes import REPOSITORY
from tests.e2e.recipes import Cook

pytestmark = [pytest.mark.machines, pytest.mark.lab_has("namespaces")]

UNIT = "/etc/systemd/system/pmxcfs-backup.service"
START = "rm -f /run/uploaded; systemctl start pmxcfs-backup"


def test_an_incomplete_backup_is_uploaded_and_still_fails(make_lab):
    cook = Cook(make_lab(1, local=True, options=Options(image="debian")))
    directory = cook.run("node1", 'dirname "$(command -v pmxcfs-ctl)"').decode().strip()
    unit = (REPOSITORY / "packaging/systemd/pmxcfs-backup.service").read_text()
    unit = unit.replace("@BINDIR@", directory) + "ExecStartPost=touch /run/uploaded\n"
    cook.shell("node1", f"cat >{UNIT}; systemctl daemon-reload", unit.encode())
    cook.run("node1", f"{START} && test -e /run/uploaded")

    cook.run("node1", "truncate -s 17M /etc/default/large")
    cook.run("node1", f"{START}; test -e /run/uploaded && systemctl is-failed pmxcfs-backup")

    cook.run("node1", "rm /etc/default/large; mv /var/lib/pve-cluster/config.db /root")
    cook.run("node1", f"{START}; ! test -e /run/uploaded && systemctl is-failed pmxcfs-backup")
