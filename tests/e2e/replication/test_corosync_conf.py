"""The tree's corosync.conf reaches the hosts of all nodes, unless it is older or invalid."""

import re

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service

from tests.e2e.nodes import SETTLES_WITHIN_S, end, read, run, wait_for_text

HOST_FILE = "/etc/corosync/corosync.conf"


def host_text(lab, node):
    return lab.exec(node, "cat", HOST_FILE).stdout.decode()


def with_version(text, version):
    return re.sub(r"config_version: \d+", f"config_version: {version}", text)


def version_of(text):
    found = re.search(r"config_version: (\d+)", text)
    assert found is not None
    return int(found[1])


def version_in_use(lab, node):
    """Return the configuration version that a node's corosync uses."""
    shown = lab.exec(node, "corosync-cmapctl", "-g", "totem.config_version").stdout.decode()
    return int(shown.rpartition("=")[2])


def publish(lab, node, text):
    """Replace corosync.conf in the tree as the tools do: write a temporary file and rename it."""
    command = (
        "cat > /etc/pve/corosync.conf.new && mv /etc/pve/corosync.conf.new /etc/pve/corosync.conf"
    )
    done = lab.exec(node, "sh", "-c", command, stdin=text.encode())
    assert done.exit_status == 0, done.stderr


@pytest.fixture
def good(lab, nodes):
    """The valid configuration of all hosts. It is restored afterwards, with a higher version."""
    text = host_text(lab, "node1")
    yield text
    newest = max(version_of(host_text(lab, name)) for name in nodes)
    publish(lab, "node1", with_version(text, newest + 10))
    wait_for_hosts(lab, with_version(text, newest + 10))
    lab.trees_are_equal()


def wait_for_hosts(lab, text):
    def check():
        for name in lab.plan.names:
            assert host_text(lab, name) == text, f"{name} has another file"

    eventually(check, within_s=SETTLES_WITHIN_S)


@pytest.mark.parametrize("writer", ["node1", "node2", "node3"])
def test_newer_version_reaches_all_hosts_and_is_loaded(lab, good, writer):
    version = version_of(good) + 1
    publish(lab, writer, with_version(good, version))
    wait_for_hosts(lab, with_version(good, version))

    def is_in_use():
        assert {version_in_use(lab, name) for name in lab.plan.names} == {version}

    eventually(is_in_use, within_s=SETTLES_WITHIN_S)


def test_publishing_returns_only_after_corosync_has_reloaded(lab, nodes, good):
    """`pvecm qdevice setup` relies on this behaviour."""
    version = version_of(good) + 1
    publish(lab, "node2", with_version(good, version))
    assert version_in_use(lab, "node2") == version


def test_missed_version_reaches_the_host_at_next_daemon_start(lab, nodes, good):
    """Corosync keeps running, because it exits if it starts with an outdated version."""
    text = with_version(good, version_of(good) + 1)
    lab.kill("node2", [Service.PMXCFS])
    lab.wait(["node1", "node3"], within_s=SETTLES_WITHIN_S)
    publish(lab, "node3", text)
    lab.start("node2", [Service.PMXCFS])
    lab.wait(within_s=SETTLES_WITHIN_S)
    wait_for_hosts(lab, text)


def test_host_file_is_only_replaced_by_a_newer_version(lab, nodes, good):
    base = with_version(good, version_of(good) + 1)
    publish(lab, "node1", base)
    wait_for_hosts(lab, base)
    for text in (good, re.sub(r" *config_version: \d+\n", "", good)):
        for writer in nodes:
            publish(lab, writer, text + f"# by {writer}\n")
            for reader in nodes.values():
                wait_for_text(reader, "corosync.conf", text + f"# by {writer}\n")
    after_all_that_was_published(lab, nodes)
    wait_for_hosts(lab, base)


def test_invalid_configuration_does_not_replace_the_host_file(lab, nodes, mixture, good):
    """The C daemon installs any file with a higher version, so its host needs a new one too."""
    broken = with_version(good, version_of(good) + 1)[:-3] + "\nnonsense\n"
    done = lab.exec("node3", "sh", "-c", "cat > /etc/pve/corosync.conf", stdin=broken.encode())
    assert done.exit_status == 0, done.stderr
    for name in mixture.ours:

        def is_said(name=name):
            assert "corosync would fail with" in lab.logs(name)["pmxcfs"].read_text()

        eventually(is_said, within_s=SETTLES_WITHIN_S)
        assert host_text(lab, name) == good


def after_all_that_was_published(lab, nodes):
    """Restart all daemons, so that none can still be about to write its host's corosync.conf."""
    for name in nodes:
        end(lab, name, [Service.PMXCFS])
        lab.start(name, [Service.PMXCFS])
        lab.wait(within_s=SETTLES_WITHIN_S)
    for node in nodes.values():
        assert "node1" in run(node, "cat /etc/pve/.members")
        assert "totem" in read(node, "corosync.conf")
