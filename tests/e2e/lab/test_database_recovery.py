"""Each kind of damage to a database has its effect, and each way of recovery ends it."""

import pytest
from pmxcfs_lab import Active, LabError

pytestmark = pytest.mark.tier("release")  # test_provider_contract.py has the main cases

NOTE, LAST_CHANGE = "/etc/pve/note", "/etc/pve/last-change"
REFUSED = ("truncated", "bad_page")


@pytest.mark.parametrize("how", [*REFUSED, "deleted", "stale_copy", "lost_log"])
def test_a_node_recovers_from_its_peers(lab, nodes, how):
    lab.write(3, NOTE, how)
    with lab.fault("damaged_database", node=3, how=how):
        assert lab.statuses(3)[0].pmxcfs.startswith("exited" if how in REFUSED else "up")
        lab.recover(3)
        assert lab.run(3, "cat", NOTE) == how.encode()
        assert Active(lab).faults() == []
    assert lab.trees_are_equal()


def test_a_cluster_without_an_intact_database_needs_a_copy(lab, nodes, tmp_path):
    lab.write(1, NOTE, "saved")
    copy = lab.snapshot(1, tmp_path / "copy.db")
    lab.write(1, NOTE, "lost")
    for node in nodes:
        lab.fault("damaged_database", node=node)
    with pytest.raises(LabError, match="has an intact tree"):
        lab.recover(1)
    with pytest.raises(LabError, match="cannot be restored"):
        lab.recover(1, __file__)
    lab.recover("1,2,3", copy)
    assert lab.run(3, "cat", NOTE) == b"saved"


def test_healing_loses_nothing_even_if_all_databases_are_damaged(lab, nodes):
    lab.write(1, NOTE, "kept")
    lab.wait()
    for node in nodes:
        lab.fault("damaged_database", node=node, how="bad_page")
    lab.heal()
    assert lab.run(2, "cat", NOTE) == b"kept"


@pytest.mark.pmxcfs(nodes=1, local=True)
@pytest.mark.parametrize("how", ["deleted", "stale_copy", "lost_log"])
def test_a_single_host_loses_changes_and_recovers_from_a_copy(pmxcfs_cluster, tmp_path, how):
    host = pmxcfs_cluster
    host.write(1, NOTE, "saved")
    copy = host.snapshot(1, tmp_path / "copy.db")
    host.fault("damaged_database", node=1, how=how)
    assert host.exec(1, "test", "-e", "/etc/pve/.version")
    assert not host.exec(1, "test", "-e", NOTE if how == "deleted" else LAST_CHANGE)
    host.recover(1, copy)
    assert host.run(1, "cat", NOTE) == b"saved"
