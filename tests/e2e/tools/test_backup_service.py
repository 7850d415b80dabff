"""The nightly backup's unit and its alerts, on a machine with systemd."""

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.nodes import REPOSITORY
from tests.e2e.recipes import Cook

pytestmark = [pytest.mark.machines, pytest.mark.lab_has("namespaces")]

UNIT = "/etc/systemd/system/pmxcfs-backup.service"
GUEST = "/etc/pve/nodes/node1/lxc/100.conf"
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


MAIL = f"""
printf 'MAILTO=a@localhost\\nCONFIRM_S=0\\n' >/etc/default/pmxcfs-alert
printf '#!/bin/sh\\ngrep ^Subject >>/run/mail\\n' >/usr/local/sbin/sendmail
chmod +x /usr/local/sbin/sendmail; ln -s "$(command -v pmxcfs-ctl)" /usr/local/sbin/
mkdir -p /etc/pve/nodes/node1/lxc; echo 'rootfs: /srv' >{GUEST}; pmxcfs-ctl backup
"""


@pytest.mark.tier("release")
def test_damage_and_its_repair_send_one_mail_each(make_lab):
    cook = Cook(make_lab(1, local=True, options=Options(image="debian")))
    cook.shell(
        "node1", "cat >/run/alert", (REPOSITORY / "docs/monitoring/pmxcfs-alert").read_bytes()
    )
    cook.run("node1", MAIL)
    for change in (f": >{GUEST}", f"echo 'rootfs: /srv' >{GUEST}"):
        cook.run("node1", f"{change}; pmxcfs-ctl backup && sh /run/alert && sh /run/alert")
    assert cook.run("node1", "cat /run/mail").decode().splitlines() == [
        "Subject: [node1] PROBLEM: the backup has found damaged files in /etc/pve",
        "Subject: [node1] RECOVERED: the backup has found no damage in /etc/pve",
    ]
