"""A start while dpkg replaces the program, and a daemon whose program was replaced."""

import threading

from pmxcfs.daemon.process.installation import installation_id, wait_until_unpacked


def test_a_start_waits_until_all_files_are_in_place(tmp_path):
    new = tmp_path / "tree" / "apply.py.dpkg-new"
    new.parent.mkdir()
    new.touch()
    threading.Timer(0.2, new.rename, [new.with_suffix("")]).start()
    wait_until_unpacked(tmp_path, wait_s=30)
    assert not new.exists()


def test_leftover_dpkg_files_do_not_prevent_startup(tmp_path):
    (tmp_path / "apply.py.dpkg-new").touch()
    wait_until_unpacked(tmp_path, wait_s=0.1)


def test_a_daemon_notices_that_its_files_were_replaced_or_removed(tmp_path):
    marker = tmp_path / "__init__.py"
    marker.touch()
    first = installation_id(marker)
    assert installation_id(marker) == first
    (tmp_path / "new").touch()
    (tmp_path / "new").rename(marker)
    assert installation_id(marker) != first
    marker.unlink()
    assert installation_id(marker) != first
