"""The recipe for alerts by mail, on a cluster whose machines deliver all mail to themselves."""

import mailbox
from dataclasses import replace

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually

from tests.package import clusters
from tests.package.c_daemon import pack_the_c_daemon
from tests.package.sites import offer_tools, type_recipe
from tests.support.machines import booted
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.needs("root", "fuse")

RECIPE = recipe_named("administration.md", "Alerts by mail")
LOCAL_MAIL = """
echo 'postfix postfix/main_mailer_type select Local only' | debconf-set-selections &&
apt-get install iproute2 postfix && useradd operator1 -g users &&
postconf -e 'mydestination = localhost' 'default_transport = error' 'relay_transport = error'
"""
NO_WATCHDOG = """
mkdir -p /etc/systemd/system/pve-cluster.service.d &&
printf '[Service]\\nWatchdogSec=0\\n' >/etc/systemd/system/pve-cluster.service.d/hang.conf
"""
"""Otherwise systemd ends the hang of Python pmxcfs before the alert is due."""
IPC_CLIENT = r"""
systemd-run perl -MSocket -e 'while (sleep 1) {
    socket IPC, AF_UNIX, SOCK_STREAM, 0;
    connect IPC, pack_sockaddr_un(pack "a108", "\0pve2");
    close IPC;
}'
"""
"""Stands in for pvestatd. Without IPC clients, the C daemon can hang when it is stopped."""

UNAVAILABLE = "PROBLEM: /etc/pve is read-only or does not answer"
OFFLINE = "PROBLEM: 1 of the other nodes cannot be reached, but /etc/pve is writable"
WRITABLE = "RECOVERED: /etc/pve is writable, and no node is offline"
FAILED = "PROBLEM: the nightly backup of /etc/pve has failed or does not run"
SUCCEEDED = "RECOVERED: the backup of /etc/pve has succeeded"


@pytest.fixture(params=["python", pytest.param("c", marks=pytest.mark.needs("reference"))])
def machines(request, bare, package):
    with booted(bare) as [machine]:
        offer_tools(machine, package)
        machine.run(LOCAL_MAIL)
        if request.param == "c":
            machine.run(f"apt-get install {pack_the_c_daemon(machine)} /root/pmxcfs-tools.deb")
        else:
            machine.run(f"{NO_WATCHDOG.strip()} && apt-get install /root/pmxcfs.deb")
        machine.run("systemctl stop pve-cluster && rm -r /var/lib/pve-cluster/*")
        machine.stop()
        anew = "systemctl stop pve-cluster; rm /var/lib/pve-cluster/*; systemctl start pve-cluster"
        with clusters.running(machine.lab.image_of(machine.name), lambda _: anew) as running:
            yield running


class Inbox:
    """The mail that one machine has delivered to itself."""

    def __init__(self, machine):
        self._machine = machine
        self._expected = []

    def receives(self, *subjects):
        """Wait for further mail, and check that no other has ever arrived; return the last text."""
        self._expected += [f"[{self._machine.name}] {subject}" for subject in subjects]

        def delivered():
            path = self._machine.disk / "var/mail/operator1"
            box = mailbox.mbox(path) if path.exists() else None
            messages = [*(box or ())]
            if box is not None:
                box.close()
            assert len(messages) >= len(self._expected), self._machine.run("journalctl -n 30")
            return messages

        messages = eventually(delivered, within_s=120 * PATIENCE, every_s=1)
        subjects_seen = [" ".join(each["Subject"].split()) for each in messages]
        assert subjects_seen == self._expected, self._evidence(messages)
        return messages[-1].get_payload()

    def _evidence(self, messages):
        """Return the latest mails and the journal, which show whether an alert was justified."""
        mails = (f"{each['Subject']}\n{each.get_payload()}" for each in messages[-3:])
        return "\n".join([*mails, self._machine.run("journalctl -n 150")])

    def stays_quiet(self):
        """Run two whole checks, which must send nothing."""
        self._machine.run("systemctl start pmxcfs-alert && systemctl start pmxcfs-alert")
        self._machine.until("mailq | grep 'is empty'")
        self.receives()


def set_up(machine):
    """Type the recipe as it is, which must fail, and then with a local address."""
    *files, last = (replace(step, node=machine.name) for step in RECIPE.steps)
    type_recipe(replace(RECIPE, steps=files), [machine])
    assert "example address" in machine.try_to(last.command).stderr
    machine.run("! systemctl is-enabled pmxcfs-alert.timer && systemctl start postfix")
    machine.run(files[0].command.replace("admin@example.com", "operator1@localhost"))
    type_recipe(replace(RECIPE, steps=[last]), [machine])
    inbox = Inbox(machine)
    inbox.receives("TEST: alerts for /etc/pve")
    inbox.stays_quiet()
    return inbox


@pytest.mark.timeout(1200 * PATIENCE)
def test_each_problem_and_its_recovery_send_one_mail(machines):
    first, _, third = machines
    others, own = set_up(first), set_up(third)

    third.lab.partition("1,2", "3")
    assert "quorum" in own.receives(UNAVAILABLE)
    others.receives(OFFLINE)
    own.stays_quiet()
    third.lab.reconnect()
    own.receives(WRITABLE)
    others.receives(WRITABLE)
    first.run("systemctl stop pmxcfs-alert.timer")

    third.run("kill -STOP $(cat /run/pve-cluster.pid)")
    assert third.try_to("timeout -s KILL 2 ls /etc/pve/never-seen").returncode == 137
    own.receives(UNAVAILABLE)
    own.stays_quiet()
    third.run("kill -CONT $(cat /run/pve-cluster.pid)")
    own.receives(WRITABLE)

    third.run("mkdir /mnt/backup && pmxcfs-ctl backup --enable /mnt/backup && rm -r /mnt/backup")
    third.run("! systemctl start pmxcfs-backup")
    assert "there is no directory /mnt/backup" in own.receives(FAILED)
    third.run("systemctl reset-failed && rm -r /run/pmxcfs-alert/backup")  # as a reboot does
    own.stays_quiet()
    third.run("mkdir /mnt/backup && systemctl start pmxcfs-backup")
    own.receives(SUCCEEDED)

    third.run(IPC_CLIENT.strip())
    third.run("systemctl restart pve-cluster")
    own.stays_quiet()
