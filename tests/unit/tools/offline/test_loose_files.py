"""Backups in a layout of their own, as people's scripts make them."""

import shutil

import pytest

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.tools.planner.decisions import Reason
from pmxcfs.tools.restore.guards import require_whole_copy
from pmxcfs.tools.restore.observing import read_source

VM, CT, STORAGES = b"memory: 64\n", b"hostname: a\nrootfs: a:b\n", b"dir: a\n\tpath /a\n"
GUESTS = {b"nodes/n1/qemu-server/100.conf": VM, b"nodes/n1/lxc/200.conf": CT}


@pytest.fixture(params=["folder", "gztar"])
def read(tmp_path, request):
    def read(files):
        place = tmp_path / "backup"
        for name, content in files.items():
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            (place / name).write_bytes(content)
        if request.param != "folder":
            place = tmp_path / shutil.make_archive(str(place), request.param, place)
        return read_source(place, "n1")

    return read


@pytest.mark.parametrize(
    "names",
    [
        ("100.conf", "200.conf"),
        ("qemu/100.conf", "lxc/200.conf"),
        ("2027-01-09/vm-100.conf", "2027-01-09/ct200_config.txt"),
        ("vms/100.conf.bak", "more/lxc/200.conf"),
    ],
)
def test_guests_are_recognised_by_name_and_content(read, names):
    source = read(dict(zip(names, (VM, CT), strict=True)))
    assert (source.snapshot.files, source.gaps) == (GUESTS, [])
    with pytest.raises(CommandError, match=r"only some files.*--rollback"):
        require_whole_copy(source)


def test_a_setting_with_a_unique_name_goes_to_its_directory_but_no_key_does(read):
    source = read({"storage.cfg": STORAGES, "100.conf": VM, "usb.cfg": b"#\n", "known_hosts": b"a"})
    assert b"mapping/usb.cfg" in source.snapshot.files
    assert b"priv/known_hosts" not in source.snapshot.files


def test_other_files_go_to_their_place_or_are_named_as_a_gap(read):
    files = {"sys/storage.cfg": STORAGES, "fw/100.fw": b"[RULES]\n", "sys/interfaces": b"auto lo\n"}
    files |= {
        "etc/sysctl.d/999.conf": b"a=1\n",
        "etc/vzdump.conf": b"#\n",
        "qemu/100.conf.old": VM * 2,
    }
    source = read({"qemu/100.conf": VM, "lxc/200.conf": CT, **files})
    assert source.snapshot.files == GUESTS | {
        b"storage.cfg": STORAGES,
        b"firewall/100.fw": b"[RULES]\n",
    }
    assert [each.reason for each in source.gaps] == [Reason.PARTLY_UNDERSTOOD]
    assert all(x in source.warnings[0] for x in ("sys/interfaces", "999.conf", "etc/vzdump.conf"))


def test_several_copies_of_a_guest_are_listed(read):
    with pytest.raises(StorageError, match=r"(?s)several copies.*monday/100.conf.*sunday/100.conf"):
        read({"monday/100.conf": VM, "sunday/100.conf": VM * 2})


def test_a_whole_copy_keeps_its_layout(read):
    files = GUESTS | {b"old/300.conf": VM, b"old/storage.cfg": STORAGES}
    source = read({path.decode(): text for path, text in files.items()})
    assert (source.snapshot.files, source.is_loose) == (files, False)


def test_a_file_of_the_host_beside_guests_does_not_go_into_the_tree(read):
    files = {"qemu-server/100.conf": VM, "lxc/200.conf": CT, "interfaces": b"auto lo\n"}
    source = read(files | {"etc/ceph/ceph.client.admin.keyring": b"key"})
    assert (source.snapshot.files, len(source.gaps)) == (GUESTS, 1)


def test_a_folder_with_one_known_file_is_a_backup(read):
    assert read({"jobs.cfg": b"vzdump: a\n"}).snapshot.files == {b"jobs.cfg": b"vzdump: a\n"}


def test_guests_in_another_encoding_are_named_as_the_cause(read):
    with pytest.raises(StorageError, match="no guest's settings in UTF-8"):
        read({"100.conf": VM.decode().encode("utf-16")})
