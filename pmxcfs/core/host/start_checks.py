"""Checks that the host meets the startup requirements, and suggests commands to fix problems.

The daemon runs these checks before it touches the database. The first problem aborts the startup,
and becomes the last log line and the systemd status. ``pmxcfs-ctl explain`` lists all problems. The
checks change nothing, so they can run at any time.
"""

import grp
import ipaddress
import os
import shlex
import socket
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from pmxcfs.core.advice import Advice, Condition, Recipe
from pmxcfs.core.host.blocking import call_with_timeout
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.host.instance import StartError, daemon_in, daemon_of
from pmxcfs.core.host.mountpoint import abbreviate_names, is_dead
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, Options

log = get_logger("main")

GROUP_NAME = "www-data"
RAFT_CONF_NAME = "raft.conf"
FUSE_DEVICE = Path("/dev/fuse")
FREE_BYTES_MIN = 8 * 1024 + max(32 * 1024, os.sysconf("SC_PAGESIZE"))  # two pages, and the index
"""The free space that a new database needs. An existing one can be read on a full disk too."""
ANSWER_S_MAX = 5.0
"""How long a startup check waits for a mount or a name server to respond."""

_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
_SHARED_DIRECTORIES = ("/tmp", "/var/tmp", "/dev/shm", "/run/lock")


def raise_first(obstacles: Iterable[Advice]) -> None:
    """Raise StartError for the first of ``obstacles``; do nothing if there are none.

    Each ``Advice`` describes a problem that prevents the start, and the commands that fix it.
    """
    obstacle = next(iter(obstacles), None)
    if obstacle is not None:
        raise StartError(str(obstacle))


def check_host(options: Options) -> Iterator[Advice]:
    """Yield the problems on this host that prevent startup, such as a missing /dev/fuse.

    This does not check whether another daemon is already running.
    """
    if os.geteuid() != 0:
        yield Advice("not-root", "only root can start pmxcfs: use sudo")
        return
    try:
        grp.getgrnam(GROUP_NAME)
    except KeyError:
        command = f"groupadd --system {GROUP_NAME}"
        yield Advice("no-group", f"there is no group {GROUP_NAME}", fix=command)
    for directory in (options.state_dir, options.run_dir):
        yield from _check_directory(directory)
    yield from _check_disk(options.state_dir)
    yield from _check_raft(options.state_dir)
    try:
        os.close(os.open(FUSE_DEVICE, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        yield Advice(
            "no-fuse",
            f"cannot open {FUSE_DEVICE} ({error.strerror}): in a container, the host must grant "
            "access to this device",
            checks=(f"ls -l {FUSE_DEVICE}",),
            fix="modprobe fuse",
        )


def check_other_daemon(options: Options) -> Iterator[Advice]:
    """Yield a problem if another daemon uses the database."""
    database = options.state_dir / DATABASE_NAME
    other = daemon_of(database)
    if other is not None:
        yield Advice(
            "other-daemon",
            f"{other} already uses {database}",
            (
                "the running daemon either was started with a different --run-dir, "
                "or is Proxmox's C daemon",
            ),
            (
                f"fuser -v {shlex.quote(str(options.lock_file))}",
                "ps -C pmxcfs -o pid,lstart,args",
            ),
        )


def check_mount(mountpoint: Path, pid_file: Path) -> Iterator[Advice]:
    """Yield any problems with the mount point that would prevent the daemon from starting.

    The check does not block, even if a FUSE mount on that directory hangs. If another daemon serves
    the mount point, the problem's description includes its pid, read from ``pid_file``.
    """
    mount = mount_on(mountpoint)
    if mount is None:
        yield from check_files_below(mountpoint, moves_them=mountpoint == MOUNTPOINT)
    elif call_with_timeout(lambda: is_dead(mountpoint), ANSWER_S_MAX):
        return  # startup removes the mount of a crashed daemon; one that hangs is not dead
    elif mount.kind.startswith("fuse"):
        sentence = f"{daemon_in(pid_file)} serves {mountpoint}: stop it first"
        yield Advice("other-daemon", sentence, (), ("ps -C pmxcfs -o pid,lstart,args",))
    else:
        sentence = f"a {mount.kind} file system is already mounted on {mountpoint}: unmount it"
        place = shlex.quote(str(mountpoint))
        yield Advice("mountpoint-busy", sentence, (), (f"findmnt {place}",))


def check_address(name: str) -> Iterator[Advice]:
    """Yield a problem if the host name has no usable address. Blocks for a few seconds at most."""
    if call_with_timeout(lambda: resolve(name), ANSWER_S_MAX) is None:
        yield no_address(name)


def repair_advice(database: Path, *, has_cluster: bool, is_readable: bool = True) -> Advice:
    """Return the way to recover from a damaged database.

    ``is_readable`` says whether any rows can still be read, so that a repair is worth suggesting.
    """
    restore = Recipe.RESTORE_LAST_NODE if has_cluster else Recipe.RESTORE_DATABASE
    alone = Recipe.REPAIR_DATABASE if is_readable else restore
    return Advice(
        "database-damaged",
        f"the database {database} is damaged",
        checks=(f"pmxcfs-db check {shlex.quote(str(database))}",),
    ).leading_to(Recipe.TAKE_OTHERS_COPY, alone, seen={Condition.NO_OTHER_NODE: not has_cluster})


def group_id() -> int:
    """Return the gid of www-data, the group that may read the file system."""
    return grp.getgrnam(GROUP_NAME).gr_gid


def resolve(name: str) -> str | None:
    """Return the first non-loopback address that a host name resolves to. This call blocks."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError:
        return None
    texts = (str(address[0]) for *_, address in found)
    return next((text for text in texts if not _is_loopback(text)), None)


def _is_loopback(text: str) -> bool:
    return ipaddress.ip_address(text.partition("%")[0]).is_loopback


def no_address(name: str) -> Advice:
    """Return the advice for a node whose name has no usable address."""
    return Advice(
        "no-address",
        f"the name of this host, {name}, does not resolve to an address that other nodes can "
        f"reach (127.* and ::1 don't count): add a line to /etc/hosts that maps {name} to "
        "this host's IP address",
        (),
        (f"getent ahosts {shlex.quote(name)}",),
    )


def _check_directory(directory: Path) -> Iterator[Advice]:
    """Yield a problem if users other than root may have put files into a directory."""
    place = shlex.quote(str(directory))
    try:
        found = directory.stat()
        # Startup corrects the mode, such as a tmpfs has by default, if nobody else has used it.
        is_shared = found.st_mode & _WRITABLE_BY_OTHERS and (
            str(directory.resolve()) in _SHARED_DIRECTORIES
            or any(each.lstat().st_uid for each in directory.iterdir())
        )
    except FileNotFoundError:
        return  # startup creates it
    except OSError as error:
        sentence = f"cannot use {directory}: {error.strerror}"
        yield Advice("directory", sentence, (), (f"ls -ld {place}", "dmesg | tail -n 30"))
        return
    if found.st_uid != 0 or is_shared:
        sentence = f"users other than root can write to {directory}"
        yield Advice("directory", sentence, fix=f"chown root {place} && chmod go-w {place}")


def _check_raft(directory: Path) -> Iterator[Advice]:
    """Yield a problem if this host belongs to a cluster that does not replicate by corosync."""
    path = directory / RAFT_CONF_NAME
    if os.path.lexists(path):
        yield Advice(
            "raft",
            f"{path} exists, so this host replicates /etc/pve by Raft, which Python pmxcfs does "
            "not support: its changes would not reach the other nodes",
            (
                "a fork of Proxmox VE uses this file. Keep that fork's daemon, which would also "
                "discard all changes made here at its next start",
                "move the file away only if this host has permanently left that cluster",
            ),
            (f"cat {shlex.quote(str(path))}",),
        )


def _check_disk(directory: Path) -> Iterator[Advice]:
    """Yield a problem if the file system of the database's directory prevents a start.

    It must be writable. Free space is only needed at the first start, to create config.db.
    """
    try:
        disk = os.statvfs(directory)
    except OSError:
        return  # startup creates it, or reports why it cannot
    place = shlex.quote(str(directory))
    free_bytes = disk.f_bfree * disk.f_frsize
    hint = "pmxcfs needs free space to create its database at the first start"
    if disk.f_flag & os.ST_RDONLY:
        yield Advice(
            "disk-read-only",
            f"the file system containing {directory} is read-only",
            ("the kernel may have remounted the file system read-only after a disk error",),
            ("dmesg | tail -n 30", f"findmnt --target {place}"),
        )
    elif (directory / DATABASE_NAME).exists():
        return
    elif free_bytes < FREE_BYTES_MIN:
        yield Advice(
            "disk-full",
            f"the file system containing {directory} is full: only {free_bytes} bytes are free",
            (hint,),
            (f"df -h {place}",),
        )
    elif disk.f_files and not disk.f_ffree:
        yield Advice(
            "disk-full",
            f"the file system containing {directory} has no free inodes: it has too many files",
            (hint,),
            (f"df -i {place}",),
        )


def check_files_below(mountpoint: Path, *, moves_them: bool) -> Iterator[Advice]:
    """Yield a problem if an unmounted mount point is unusable, or has files that would stay."""
    place = shlex.quote(str(mountpoint))
    try:
        names = sorted(path.name for path in mountpoint.iterdir())
    except FileNotFoundError:
        return  # startup creates it
    except OSError as error:
        sentence = f"cannot mount on {mountpoint}: {error.strerror}"
        yield Advice("mountpoint", sentence, (), (f"ls -ld {place}",))
        return
    if not names or moves_them:
        return  # startup moves away files in /etc/pve, which has no other purpose
    yield Advice(
        "mountpoint-not-empty",
        f"mountpoint is not empty: {mountpoint} contains {abbreviate_names(names)}, "
        "which the mount would hide",
        (
            "move these files aside; once pmxcfs is running, copy any that you need back into "
            "the mounted file system",
        ),
        fix=f"mkdir -p /root/found-below-mount && find {place} -xdev -mindepth 1 -maxdepth 1 "
        "-exec mv --backup=numbered -t /root/found-below-mount {} +",
    )
