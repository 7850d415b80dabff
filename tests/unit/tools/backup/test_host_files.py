"""A backup saves the host's own files, which can be listed, compared and extracted."""

import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import host_name
from pmxcfs.core.pve.answers import Volume
from pmxcfs.tools.backup import backup_lookup, host_backups, host_files
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.offline.backup_reader import open_backup
from pmxcfs.tools.offline.snapshots import build

REPOSITORY = Path(__file__).parents[4]
FILES = {
    "etc/corosync/authkey": "the key",
    "etc/hosts": "10.0.0.1 n1\n",
    "etc/network/interfaces": "auto vmbr0\n",
    "etc/fstab": "/dev/sda1 / ext4\n",
    "etc/default/grub": "GRUB_CMDLINE_LINUX=intel_iommu=on\n",
    "etc/modprobe.d/vfio.conf": "options vfio-pci ids=10de:1b80\n",
    "etc/postfix/sasl_passwd": "old secret\n",
    "etc/apt/sources.list.d/pve.list": "deb file:/pve bookworm main\n",
    "etc/cron.daily/job": "#!/bin/sh\n",
    "var/spool/cron/crontabs/root": "@daily true\n",
    "etc/unrelated.conf": "",
    "root/scripts/tool": "#!/bin/sh\n",
    "var/lib/dpkg/status": "".join(
        f"Package: {name}\nStatus: install ok {state}\nMaintainer: a\nArchitecture: all\n"
        "Version: 1.0\nDescription: a\n\n"
        for name, state in (("gone", "config-files"), ("lib", "installed"), ("vim", "installed"))
    ),
    "var/lib/apt/extended_states": "Package: lib\nArchitecture: all\nAuto-Installed: 1\n",
}


def write(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)


@pytest.fixture
def root(tmp_path, monkeypatch):
    """The root directory of a host."""
    root = tmp_path / "host"
    write(root, FILES)
    (root / "run").mkdir()
    (root / "root/backups").mkdir()
    (root / "etc/postfix/sasl_passwd").chmod(0o600)
    (root / "etc/cron.daily/job").chmod(0o755)
    monkeypatch.setattr(host_files, "ROOT", root)
    return root


@pytest.fixture
def back_up(root, database):
    def make(*include, exclude=()):
        settings = Settings(str(root / "root/backups"), 1)
        settings = settings.with_paths([*map(Path, include)], [*map(Path, exclude)])
        return host_backups.back_up(settings, database.parent)

    return make


def reasons(result):
    return {each.path: each.reason for each in result.skipped}


def test_extracted_files_have_their_content_mode_and_links(back_up, root, run, tmp_path):
    (root / "etc/localtime").symlink_to("/usr/share/zoneinfo/UTC")
    archive, out = back_up().archive, tmp_path / "out"
    out.mkdir(0o755)
    assert run("extract", "--host-files", archive, out).status == 0
    assert out.stat().st_mode & 0o777 == 0o700
    saved = [path for path in FILES if (out / path).exists()]
    assert saved == [*FILES][:10]
    for path in saved:
        assert (out / path).read_text() == FILES[path]
        assert (out / path).stat().st_mode == (root / path).stat().st_mode
    assert (out / "etc/localtime").readlink() == Path("/usr/share/zoneinfo/UTC")
    assert (out / "pmxcfs-packages.txt").read_text() == "lib 1.0 auto\nvim 1.0 manual\n"
    assert "is not empty" in run("extract", "--host-files", archive, root, "/etc/fstab").err
    assert "/etc/localtime -> /usr/share" in run("dump", "--host-files", archive).out
    assert subprocess.check_output(["tar", "xOf", archive, "etc/fstab"]) == b"/dev/sda1 / ext4\n"


def test_the_comparison_with_the_host_shows_a_secret_only_on_request(back_up, root, run):
    archive = back_up("/root/scripts").archive
    assert run("diff", "--host-files", archive, root).status == 0
    write(root, {"etc/fstab": "new\n", "etc/postfix/sasl_passwd": "new secret\n"})
    write(root, {"root/scripts/added": ""})
    (root / "etc/modprobe.d/vfio.conf").unlink()
    (root / "etc/cron.daily/job").chmod(0o644)
    result = run("diff", "--host-files", archive, root)
    assert (result.status, "+new\n" in result.out, "new secret" in result.out) == (1, True, False)
    listed = json.loads(run("diff", "--host-files", "--json", archive, root).out)
    assert {each["path"]: each["manner"] for each in listed} == {
        "etc/cron.daily/job": "metadata",
        "etc/fstab": "content",
        "etc/modprobe.d/vfio.conf": "removed",
        "etc/postfix/sasl_passwd": "content",
        "root/scripts/added": "added",
    }
    named = ("diff", "--host-files", archive, root, "/etc/postfix/sasl_passwd")
    assert "new secret" not in run(*named).out
    assert "+new secret" in run(*named, "--show-secrets").out


def test_each_path_that_cannot_be_saved_has_a_reason(back_up, root, run, monkeypatch):
    monkeypatch.setattr(host_files, "TOTAL_BYTES_MAX", 10_000)
    write(root, {"root/scripts/large": "", "srv/a": "x" * 6000, "srv/b": "x" * 6000})
    write(root, {"srv/c": "this still fits"})
    os.truncate(root / "root/scripts/large", 17 << 20)
    os.mkfifo(root / "root/scripts/pipe")
    (root / "root/link").symlink_to("/etc/unrelated.conf")
    (root / "etc/lvm").symlink_to("lvm")
    result = back_up("/root/scripts", "/root/link", "/srv")
    assert reasons(result) == {
        "etc/lvm/*.conf": "unreadable",
        "etc/lvm/backup": "unreadable",
        "root/scripts/large": "too-large",
        "root/scripts/pipe": "special",
        "root/link": "link",
        "srv/b": "full",
    }
    assert {"root/scripts/tool", "srv/c"} <= {*result.files}
    said = run("dump", "--host-files", result.archive).err
    assert "large was not saved: it is larger" in said
    assert "/srv/b was not saved completely" in said
    assert "the archive lacks /srv/b." in said
    assert "/root/link was saved only as a symbolic link" in said
    assert "/etc/unrelated.conf to pmxcfs-ctl backup --include" in said
    assert "? /srv" in run("diff", "--host-files", result.archive, root).out


def test_an_unreadable_key_keeps_the_older_archives(back_up, monkeypatch):
    complete = back_up().archive
    real_open = os.open

    def failing(path, *arguments, **options):
        if str(path).endswith("authkey"):
            raise OSError(5, "Input/output error")
        return real_open(path, *arguments, **options)

    monkeypatch.setattr("os.open", failing)
    assert reasons(back_up()) == {"etc/corosync/authkey": "unreadable"}
    assert Path(complete).exists()


def test_no_link_leads_the_backup_into_the_mount(back_up, root):
    write(root, {"etc/pve/priv/key": "in the mount"})
    (root / "etc/resolv.conf").symlink_to("pve/priv/key")
    (root / "etc/lvm").symlink_to("/etc/pve")
    (root / "etc/vzdump.conf").symlink_to("/etc/fstab")
    with tarfile.open(back_up("/etc").archive) as tar:
        assert [name for name in tar.getnames() if "pve/" in name] == []
        assert tar.getmember("etc/resolv.conf").issym()
        assert tar.extractfile("etc/vzdump.conf").read() == b"/dev/sda1 / ext4\n"


@pytest.mark.parametrize(
    ("include", "exclude", "said"),
    [
        (["/no/such"], [], "does not exist"),
        (["/etc/pve/user.cfg"], [], "as a database"),
        (["/"], [], "below /"),
        ([], ["/etc/corosync/authkey"], "cannot be excluded"),
        ([], ["/etc/postfix/*passwd"], "does not support wildcards"),
    ],
)
def test_an_unusable_path_is_refused(back_up, include, exclude, said):
    with pytest.raises(CommandError, match=said):
        back_up(*include, exclude=exclude)


def test_the_timer_remembers_paths_until_they_are_cancelled(root, database):
    def nightly():
        return host_backups.back_up(Settings.load(), database.parent)

    first = Settings(str(root / "root/backups"))
    first.with_paths([Path("/root")], [Path("/etc/postfix")]).save()
    nightly()
    files = nightly().files
    assert [path for path in files if path.startswith(("root", "etc/post"))] == [
        "root/scripts/tool"  # and no earlier archive
    ]
    Settings.load().with_paths([], [Path("/root")]).save()
    assert "root/scripts/tool" not in nightly().files
    Settings.load().with_paths([Path("/srv/..//etc/unrelated.conf")], []).save()
    (root / "etc/unrelated.conf").unlink()
    assert reasons(nightly()) == {"etc/unrelated.conf": "missing"}


@pytest.mark.parametrize(
    ("included", "excluded", "secret", "is_saved"),
    [
        (["/etc/postfix"], "/etc/postfix", "etc/postfix/sasl_passwd", False),
        (["/etc/cron.daily/job"], "/etc/cron.daily/job", "etc/cron.daily/job", False),
        (["/srv/real", "/srv/real/sub"], "/srv/real/sub", "srv/real/sub/key", False),
        (["/srv/real"], "/srv/link/sub/key", "srv/real/sub/key", False),
        (["/srv/link/sub"], "/srv/real/sub/key", "srv/link/sub/key", False),
        ([], "/srv/etc/postfix", "etc/postfix/sasl_passwd", False),
        (["/srv"], "/srv/link", "srv/real/sub/key", True),
        (["/srv/real", "/srv/real/sub/key"], "/srv/real", "srv/real/sub/key", True),
        (["/etc"], "/etc", "etc/cron.daily/job", True),
        ([], "/etc/ssh", "etc/ssh/ssh_host_rsa_key", True),
        ([], "/srv/real", "etc/vzdump.conf", True),
    ],
)
def test_an_excluded_file_is_left_out_or_named_in_a_warning(
    root, database, included, excluded, secret, is_saved
):
    write(root, {"srv/real/sub/key": "", "srv/real/vzdump": "", "etc/ssh/ssh_host_rsa_key": ""})
    (root / "srv/link").symlink_to("real")
    (root / "srv/etc").symlink_to("/etc")
    (root / "etc/vzdump.conf").symlink_to("/srv/real/vzdump")
    settings = Settings(str(root / "root/backups")).with_paths([*map(Path, included)], [])
    settings = settings.with_paths([], [Path(excluded)])
    result = host_backups.back_up(settings, database.parent, [Path(excluded)])
    assert (secret in result.files) == is_saved
    assert [f"/{secret}" in each for each in result.exclusion_warnings] == [True] * is_saved


def test_an_excluded_share_is_not_accessed(back_up, root, monkeypatch):
    share = root / "root/scripts/share"
    share.mkdir()
    accessed, is_symlink = [], Path.is_symlink
    monkeypatch.setattr(host_files, "mount_on", lambda place: "nfs" if place == share else None)
    monkeypatch.setattr(Path, "is_symlink", lambda path: accessed.append(path) or is_symlink(path))
    result = back_up("/root/scripts", exclude=["/root/scripts/share"])
    assert (result.skipped, result.exclusion_warnings) == ([], [])
    assert (share.parent in accessed, share in accessed) == (True, False)


def test_the_comparison_explains_unread_paths_and_special_files(back_up, root, run):
    os.truncate(root / "root/scripts/tool", 17 << 20)
    archive = back_up("/root/scripts").archive
    result = run("diff", "--host-files", archive, root)
    assert (result.status, "1 path could not be compared" in result.err) == (1, True)
    (root / "etc/fstab").unlink()
    os.mkfifo(root / "etc/fstab")
    result = run("diff", "--host-files", archive, root)
    assert ("M /etc/fstab  (on one side, it is a device" in result.out, result.err) == (True, "")


def test_extracting_a_host_file_without_the_option_names_it(back_up, run, tmp_path):
    archive = back_up().archive
    assert "add --host-files" in run("extract", archive, tmp_path / "out", "/etc/hosts").err
    assert "--host-files" not in run("extract", archive, tmp_path / "out", "/etc/pve/no").err


@pytest.mark.parametrize("names", [["../outside/a"], ["link", "link/a"], ["link", "link/d/link"]])
def test_a_hostile_archive_writes_nothing_outside(run, tmp_path, names):
    (tmp_path / "outside").mkdir()
    with tarfile.open(tmp_path / "a.tar.gz", "w:gz") as tar:
        for name in ("pmxcfs-backup.json", *names):
            header = tarfile.TarInfo(name)
            if name.endswith("link"):
                header.type, header.linkname = tarfile.SYMTYPE, str(tmp_path / "outside")
            else:
                header.size = 2
            tar.addfile(header, io.BytesIO(b"{}"))
    assert run("extract", "--host-files", tmp_path / "a.tar.gz", tmp_path / "out").status == 2
    assert [*(tmp_path / "outside").iterdir()] == []


def test_the_backup_of_an_empty_tree_is_sound_with_a_warning(back_up, database, make_tree, run):
    database.unlink()
    build(make_tree({}), database)
    result = run("check", back_up().archive)
    assert (result.status, "damaged" in result.out) == (0, False)
    assert "/etc/pve was empty when it was made" in result.out


def test_a_snapshot_of_an_emptied_tree_is_sound_with_a_warning(database, run, tmp_path):
    subprocess.run(["sqlite3", database, "DELETE FROM tree WHERE inode != 0"], check=True)
    assert run("snapshot", database, tmp_path / "copy.db").status == 0
    result = run("check", tmp_path / "copy.db")
    assert (result.status, "contains no files" in result.out) == (0, True)


def test_a_node_without_backups_names_the_other_nodes(back_up, root, tmp_path, monkeypatch):
    nodes = "".join(f"node {{\nname: {name}\n}}\n" for name in (host_name(), "pve2", "pve3"))
    (tmp_path / "corosync.conf").write_text(f"nodelist {{\n{nodes}}}\n")
    monkeypatch.setattr(backup_lookup, "COROSYNC_CONF", tmp_path / "corosync.conf")
    monkeypatch.setattr(backup_lookup, "DIRECTORY", str(root / "root/backups"))
    Settings(str(root / "root/backups")).save()
    with pytest.raises(CommandError, match="same command on pve2 or pve3"):
        backup_lookup.latest(root)
    monkeypatch.setattr(host_backups, "host_name", lambda: "pve3")
    theirs = back_up().archive
    with pytest.raises(CommandError, match=f"such as {theirs}"):
        backup_lookup.latest(root)


@pytest.fixture
def proxmox(tmp_path, monkeypatch):
    """A ``perl`` that answers as Proxmox VE with one volume and one dead storage would."""
    storages = {
        "lvm": {"shared": False, "volumes": {"lvm:vm-100-disk-0": {"vmid": 100, "size": 8}}},
        "nfs": {"shared": True, "volumes": None},
    }
    script = f"""for last; do :; done
    if [ "$last" = installed ]; then echo true; else echo '{json.dumps(storages)}'; fi"""
    write(tmp_path, {"bin/perl": f"#!/bin/sh\n{script}\n"})
    (tmp_path / "bin/perl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")


def test_a_backup_records_the_volumes(back_up, root, run, proxmox):
    result = back_up()
    with open_backup(Path(result.archive)) as opened:
        assert opened.volumes(host_name(), b"lvm") == {"lvm:vm-100-disk-0": Volume(100, 8)}
        assert opened.volumes(host_name(), b"nfs") is None
    assert result.skipped == []
    assert run("diff", "--host-files", result.archive, root).status == 0


EARLIER = """
import sys
from pathlib import Path
import pmxcfs
from pmxcfs.tools.db import main
from pmxcfs.tools.hosts.observing import read_source

assert pmxcfs.__file__.startswith(str(Path.cwd())), pmxcfs.__file__
source = read_source(Path(sys.argv[2]), None)
assert (source.key, source.host_files[b"etc/hosts"]) == (b"the key", b"10.0.0.1 n1\\n"), source
main()
"""


@pytest.mark.tier("ci")
@pytest.mark.parametrize("release", ["f362dc2a", "8408e436"], ids=["0.7.0", "0.8.0"])
def test_earlier_releases_restore_an_archive_with_volumes_and_other_backups_in_it(
    back_up, root, run, database, tmp_path, release, proxmox
):
    old = root / "var/old"
    write(old, {"etc/corosync/authkey": "old", "etc/hosts": "old", "etc/pve/storage.cfg": ""})
    (old / "pve-cluster").mkdir()
    shutil.copy(database, old / "pve-cluster")
    shutil.copy(back_up().archive, old / "copy.tgz")
    archive = back_up("/var/old").archive
    export = f"git -C {shlex.quote(str(REPOSITORY))} archive {release} pmxcfs | tar x"
    subprocess.run(export, shell=True, cwd=tmp_path, check=True)
    argv = [sys.executable, "-c", EARLIER, "restore", archive, "restored.db"]
    earlier = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (earlier.returncode, "warning" in earlier.stderr) == (0, False), earlier.stderr
    assert run("diff", database, tmp_path / "restored.db").status == 0
    assert run("extract", "--host-files", archive, tmp_path / "out", "/var/old").status == 0
    assert subprocess.call(["diff", "-r", old, tmp_path / "out/var/old"]) == 0
