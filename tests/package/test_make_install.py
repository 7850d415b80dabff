"""``make install`` and ``make uninstall``, for systems other than Debian."""

import os
import platform
import subprocess

from tests.support.machines import BUILT, REPOSITORY


def make(target, root, wheels):
    subprocess.run(
        ["make", target, f"DESTDIR={root}", f"WHEELS={wheels}", "PYTHON=/usr/bin/python3"],
        cwd=REPOSITORY,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY)},  # pip must not take this for installed
        check=True,
        capture_output=True,
        timeout=300,
    )


def files(root):
    return {str(path.relative_to(root)) for path in root.rglob("*") if not path.is_dir()}


def test_uninstall_removes_installed_files_and_keeps_modified_ones(tmp_path):
    here = platform.freedesktop_os_release()["VERSION_CODENAME"]
    wheels = BUILT / f"wheels-{here}"
    environment = {**os.environ, "PYTHON": "/usr/bin/python3", "PMXCFS_MYPYC": ""}
    subprocess.run([REPOSITORY / "packaging/wheels.sh", wheels], env=environment, check=True)
    make("install", tmp_path, wheels)
    make("install", tmp_path, wheels)
    for name in ("pmxcfs", "pmxcfs-db", "pmxcfs-ctl"):
        assert (tmp_path / "usr/local/bin" / name).exists()
        assert (tmp_path / f"usr/local/share/man/man8/{name}.8").exists()
    unit = (tmp_path / "usr/local/lib/systemd/system/pve-cluster.service").read_text()
    assert "ExecStart=/usr/local/bin/pmxcfs " in unit
    make("uninstall", tmp_path, wheels)
    assert files(tmp_path) == set()

    make("install", tmp_path, wheels)
    (tmp_path / "etc/default/pmxcfs").write_text('DAEMON_OPTS="--debug"\n')
    make("uninstall", tmp_path, wheels)
    assert files(tmp_path) == {"etc/default/pmxcfs"}
