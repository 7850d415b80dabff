"""Makes the code under test find a version of pve-cluster, in a dpkg database of its own."""


def install_pve_cluster(monkeypatch, directory, version, status="install ok installed"):
    """Create the database below ``directory``."""
    database = directory / "dpkg"
    (database / "info").mkdir(parents=True)
    (database / "info/pve-cluster.list").touch()
    (database / "status").write_text(
        f"Package: pve-cluster\nStatus: {status}\nVersion: {version}\nArchitecture: all\n"
        "Maintainer: nobody\nDescription: none\n"
    )
    monkeypatch.setattr("pmxcfs.core.host.proxmox.DPKG_DIR", database)
