"""A node joins only a corosync whose cluster it has been able to check."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from pmxcfs.core.corosync_conf.identity import Cluster, cluster_of
from pmxcfs.core.tree.join_placeholder import reset_for_join
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.corosync.cmap import CmapHandle
from pmxcfs.daemon.corosync.handle import Code, CorosyncError
from pmxcfs.daemon.node import identity_check
from pmxcfs.daemon.replication.replica import Replica
from tests.support.log_capture import capture_logs
from tests.unit.daemon.node.scene import NOW_S


@pytest.mark.parametrize("code", [Code.LIBRARY, Code.TRY_AGAIN, Code.NO_MEMORY])
async def test_node_is_not_admitted_if_corosync_does_not_say_its_cluster(
    code, monkeypatch, tmp_path
):
    def refuse(handle):
        raise CorosyncError(code, "cmap_initialize")

    monkeypatch.setattr(CmapHandle, "open", refuse)
    monkeypatch.setattr(identity_check, "tree_cluster", lambda replica: Cluster("own", frozenset()))
    driver = SimpleNamespace(replica=SimpleNamespace(gate=SimpleNamespace(is_newcomer=False)))
    with pytest.raises(CorosyncError):
        await identity_check.Admission(driver, tmp_path / "corosync.conf").wait()


def conf_of(name, network):
    """Return the corosync.conf of a cluster with two nodes."""
    nodes = "".join(
        f"node {{\nname: {name}{n}\nnodeid: {n}\nring0_addr: {network}.{n}\n}}\n" for n in (1, 2)
    )
    return f"totem {{\ncluster_name: {name}\n}}\nnodelist {{\n{nodes}}}\n".encode()


OWN, OTHER = conf_of("own", "192.0.2"), conf_of("other", "198.51.100")


@pytest.fixture
def driver():
    """Return a node whose /etc/pve belongs to the cluster ``OWN``."""
    tree, _ = reset_for_join(Tree.new(), OWN)
    replica = Replica(Memdb(tree, NOW_S), node_name="own1", standalone=False)

    def reset(text):
        replica.reset_for_join(text, NOW_S)

    return SimpleNamespace(replica=replica, reset_for_join=Mock(side_effect=reset))


def answer_with(monkeypatch, *texts):
    """Make corosync report these configurations in turn; return the mock that is asked."""
    query = AsyncMock(side_effect=[cluster_of(text) for text in texts])
    monkeypatch.setattr(identity_check, "_query_running_cluster", query)
    monkeypatch.setattr(identity_check, "RETRY_S", 0)
    return query


async def test_node_keeps_its_tree_and_waits_while_corosync_runs_another_cluster(
    driver, monkeypatch, tmp_path
):
    (tmp_path / "corosync.conf").write_bytes(OWN)
    query = answer_with(monkeypatch, OTHER, OTHER, OWN)
    admission = identity_check.Admission(driver, tmp_path / "corosync.conf")
    with capture_logs() as lines:
        await admission.wait()
    assert query.await_count == 3
    assert [line["cluster"] for line in lines] == ["other"]
    assert admission.other_cluster is None
    driver.reset_for_join.assert_not_called()


async def test_node_gives_up_its_tree_if_the_host_was_configured_for_the_running_cluster(
    driver, monkeypatch, tmp_path
):
    (tmp_path / "corosync.conf").write_bytes(OTHER)
    answer_with(monkeypatch, OTHER, OTHER)
    admission = identity_check.Admission(driver, tmp_path / "corosync.conf")
    assert admission.is_changing_cluster()
    await admission.wait()
    driver.reset_for_join.assert_called_once_with(OTHER)
    assert not admission.is_changing_cluster()
