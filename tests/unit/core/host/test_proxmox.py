"""The installed version of pve-cluster, and the warning about an untested one."""

import pytest

from pmxcfs.core.host import proxmox
from tests.support.log_capture import capture_logs
from tests.support.proxmox_version import install_pve_cluster


@pytest.mark.parametrize(
    ("version", "warnings"),
    [("8.0.10", 0), ("8.1.3", 0), ("9.1.17+b1", 0), ("8.1.4", 1), ("9.1.18", 1), ("10.0.0", 1)],
)
def test_only_an_untested_version_is_logged(monkeypatch, tmp_path, version, warnings):
    install_pve_cluster(monkeypatch, tmp_path, version)
    with capture_logs() as logs:
        assert proxmox.log_installed_version() == version
    assert len(logs) == warnings


@pytest.mark.parametrize(
    ("status", "version"),
    [("install ok half-configured", "9.1.6"), ("deinstall ok config-files", None)],
)
def test_a_package_counts_during_its_upgrade_but_not_after_its_removal(
    monkeypatch, tmp_path, status, version
):
    install_pve_cluster(monkeypatch, tmp_path, "9.1.6", status)
    assert proxmox.installed_version() == version


def test_a_cluster_id_is_expected_if_the_installed_module_names_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(proxmox, "CLUSTER_MODULE", module := tmp_path / "Cluster.pm")
    assert not proxmox.expects_cluster_id()
    for name in ("user.cfg", "cluster-id"):
        module.write_text(f"'{name}' => 1,")
        assert proxmox.expects_cluster_id() == (name == "cluster-id")
