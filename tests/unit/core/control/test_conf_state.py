"""What the daemon reports of corosync.conf in the tree and on the host."""

import os

from pmxcfs.core.control.conf_state import conf_state, read_host_conf
from tests.support.editing_mistakes import GOOD

TEXT = GOOD.replace("/var/log/corosync/corosync.log", "log")


def test_differences_are_listed_and_comments_ignored(tmp_path):
    conf = tmp_path / "corosync.conf"
    for replacement, differences in (
        (("totem {", "# by hand\ntotem {"), []),
        (("nodeid: 3", "nodeid: 4"), ["node3 nodeid: 4, not 3"]),
        (("debug: off", "token: 5"), ["logging.token: 5, not missing"]),
    ):
        conf.write_text(TEXT.replace(*replacement))
        state = conf_state(TEXT.encode(), read_host_conf(conf, TEXT.encode()), None)
        assert list(state["differences"])[: len(differences) or None] == differences


def test_configured_address_missing_on_the_host_is_detected(tmp_path):
    conf = tmp_path / "corosync.conf"
    conf.write_text(TEXT.replace("name: node1", f"name: {os.uname().nodename}"))
    found = read_host_conf(conf, TEXT.encode())
    assert found.absent_addresses == ("10.97.0.1",)
    assert not found.is_listed
    conf.write_text(conf.read_text().replace("10.97.0.1", "127.0.0.1"))
    assert read_host_conf(conf, conf.read_bytes()).absent_addresses == ()


def test_hostname_as_ring_address_raises_no_alarm(tmp_path):
    conf = tmp_path / "corosync.conf"
    own = TEXT.replace("name: node1", f"name: {os.uname().nodename}")
    conf.write_text(own.replace("10.97.0.", "coro"))
    assert read_host_conf(conf, conf.read_bytes()).absent_addresses == ()
