"""A node joins only a corosync whose cluster it has been able to check."""

from types import SimpleNamespace

import pytest

from pmxcfs.conf.cluster_identity import Cluster
from pmxcfs.corosync.cmap import CmapHandle
from pmxcfs.corosync.handle import Code, CorosyncError
from pmxcfs.node import identity_check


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
