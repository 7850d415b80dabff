"""corosync.conf and /etc/hosts of a lab."""

from pmxcfs_lab.node.corosync_conf import corosync_conf
from pmxcfs_lab.plan import Options, make_plan


def test_two_links_and_encryption_are_written_for_all_nodes():
    text = corosync_conf(make_plan("lab", 2, options=Options(crypto=True, token_ms=700, links=2)))
    assert text.count("ring1_addr: 10.98.0.") == 2
    assert "secauth: on" in text
    assert "token: 700" in text


def test_large_labs_keep_the_default_join_timeout_of_real_clusters():
    assert "join:" not in corosync_conf(make_plan("lab", 20))
