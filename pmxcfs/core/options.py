"""The daemon's options: settings with their defaults, and the command line.

Source: docs/formats.md, "Options and exit status".
"""

import argparse
import enum
import ipaddress
import os
import re
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from pmxcfs import version_line
from pmxcfs.core.errors import ExitStatus
from pmxcfs.core.ids import value

MOUNTPOINT = Path("/etc/pve")
STATE_DIR = Path("/var/lib/pve-cluster")
RUN_DIR = Path("/run/pve-cluster")
COROSYNC_CONF = Path("/etc/corosync/corosync.conf")
IPC_NAME = "pve2"
RRD_DIR = Path("/var/lib/rrdcached/db")
RRDCACHED_SOCKET = Path("/var/run/rrdcached.sock")
FSYNC_WAIT_S = 10.0
DISK_TIMEOUT_S = 300.0
DISK_DELAY_S_NORMAL = 10.0
"""How long a busy but healthy disk may need. Beyond it, the log and ``status`` warn."""
HISTORY_MIB = 64
DATABASE_NAME = "config.db"
HISTORY_NAME = "history.db"
BACKUP_STAMP_NAME = "last-backup"
DAMAGE_RECORD_NAME = "last-damage"
BACKUP_TIMER = Path("/etc/systemd/system/timers.target.wants/pmxcfs-backup.timer")
"""The link that exists while the nightly backup is enabled."""

LOCK_NAME = ".pmxcfs.lockfile"


@value(frozen=True, slots=True)
class LocalAddress:
    """A loopback address and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class FuseBinding(enum.StrEnum):
    """The FUSE binding: the library through which the daemon communicates with the kernel."""

    LOWLEVEL = "lowlevel"
    PYFUSE3 = "pyfuse3"


@value(frozen=True, slots=True)
class Options:
    """The daemon's settings; the paths default to the C daemon's.

    Attributes:
        node_name: by default, the host name up to its first dot.
        has_given_name: whether ``node_name`` was set with ``--nodename``.
        fsync_wait_s: how long fsync waits for a majority of the cluster; 0 disables the wait.
        is_fsync_strict: whether fsync fails if the disks that a majority needs are late.
        disk_timeout_s: how long the disk may be silent before local changes are refused.
        ignores_chmod: whether every chmod and chown succeeds without effect.
        is_strict: whether calls that the C daemon refuses are refused too.
        history_mib: the size limit of the change history; 0 disables the history.
        ignored: one reason for each command-line argument that was ignored.
    """

    node_name: str
    mountpoint: Path = MOUNTPOINT
    state_dir: Path = STATE_DIR
    run_dir: Path = RUN_DIR
    corosync_conf: Path = COROSYNC_CONF
    ipc_name: str = IPC_NAME
    rrd_dir: Path = RRD_DIR
    rrdcached_socket: Path = RRDCACHED_SOCKET
    metrics_listen: LocalAddress | None = None
    has_given_name: bool = False
    is_local: bool = False
    is_foreground: bool = False
    is_debug: bool = False
    log_format: str = "text"
    fsync_wait_s: float = FSYNC_WAIT_S
    is_fsync_strict: bool = False
    disk_timeout_s: float = DISK_TIMEOUT_S
    history_mib: int = HISTORY_MIB
    fuse_binding: FuseBinding = FuseBinding.PYFUSE3
    ignores_chmod: bool = False
    is_strict: bool = False
    makes_cluster_id: bool = False
    ignored: tuple[str, ...] = ()

    @property
    def database(self) -> Path:
        """The path of config.db, the SQLite database that stores the contents of ``/etc/pve``."""
        return resolve_link(self.state_dir / DATABASE_NAME)

    @property
    def moves_stray_files(self) -> bool:
        """Whether files in the unmounted mount point are moved aside. The C daemon refuses them."""
        return self.mountpoint == MOUNTPOINT and not self.is_strict

    @property
    def history(self) -> Path:
        """The path of the SQLite database for the change history, if that is enabled."""
        return self.state_dir / HISTORY_NAME

    @property
    def lock_file(self) -> Path:
        """The file that a running daemon locks, so that no other daemon starts."""
        return self.state_dir / LOCK_NAME

    @property
    def pid_file(self) -> Path:
        """The PID file: the run directory's path plus ``.pid``, as with the C daemon."""
        return self.run_dir.with_name(self.run_dir.name + ".pid")

    @property
    def restart_flag(self) -> Path:
        """The flag file that makes Proxmox's IPC clients retry while the daemon restarts."""
        return self.run_dir / "cfs-restart-flag"


def host_name() -> str:
    """Return this host's name without its domain, which is the default name of its node."""
    return os.uname().nodename.partition(".")[0]


def resolve_link(database: Path) -> Path:
    """Return the real path of a database if it is a symlink, and otherwise the path as it is.

    This matters because SQLite creates its ``-wal`` and ``-shm`` files beside the link's target.
    """
    return database.resolve() if database.is_symlink() else database


FSYNC_WAIT_S_MAX = 300
DISK_TIMEOUT_S_MAX = 86400
HISTORY_MIB_MAX = 2**20

DESCRIPTION = "Mount the cluster file system, and replicate it to all nodes."
EPILOG = """\
The file system is stored in STATE_DIR/config.db. If it contains a corosync.conf, the daemon joins
the cluster, and the file system is read-only without quorum. Without that file, or with --local,
the daemon runs standalone. To recover the configuration of a dead node, run `pmxcfs-db extract` on
a copy of its config.db.

Exit status: 0 after a clean stop, 64 for invalid options, 65 for a damaged database, 255 for any
other failure. After status 64 or 65, restarting the daemon does not help.
"""

_FLAGS = (
    ("-d", "--debug", "log debug messages; the same as writing 1 to /etc/pve/.debug"),
    (
        "-f",
        "--foreground",
        "stay in the foreground; by default, fork and return once the mount is ready",
    ),
    ("-l", "--local", "run standalone and writable, even if this node belongs to a cluster"),
)
_PATHS = (
    ("--mountpoint", MOUNTPOINT, "where to mount the file system"),
    ("--state-dir", STATE_DIR, "directory for config.db and the change history"),
    (
        "--run-dir",
        RUN_DIR,
        "directory in memory (tmpfs) for the sockets and the spool; the PID file is PATH.pid",
    ),
    ("--corosync-conf", COROSYNC_CONF, "the host's copy of corosync.conf"),
    ("--rrd-dir", RRD_DIR, "directory for the RRD files, which store metrics for graphs"),
    ("--rrdcached-socket", RRDCACHED_SOCKET, "socket of rrdcached"),
)

_SERVICE_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


class _Parser(argparse.ArgumentParser):
    """An argument parser that exits with EX_USAGE, to tell usage errors from a crash (status 1)."""

    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        print(f"{self.prog}: {message}. See {self.prog} --help.", file=sys.stderr)
        sys.exit(ExitStatus.USAGE)


class _Version(argparse.Action):
    """The ``--version`` action. It looks up the version on demand, since that may run git."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> NoReturn:
        print(version_line(parser.prog))
        sys.exit(ExitStatus.CLEAN)


def parse(arguments: list[str], *, is_service: bool = False) -> Options:
    """Parse the arguments. Exit after --help, or on a usage error.

    With ``is_service`` (started by systemd), unknown options and invalid values are ignored. They
    may be left over from another release, and must not keep the daemon from starting.
    """
    ignored: list[str] = []
    if is_service:
        found, rest = _parse_leniently(arguments, ignored)
        ignored += [f"unknown argument {word}" for word in rest]
    else:
        found = _parse_or_exit(arguments)
    settings = vars(found)  # the parser's destinations match the fields of Options
    del settings["version"]
    name = settings.pop("nodename")
    return Options(
        name or host_name(), has_given_name=name is not None, ignored=tuple(ignored), **settings
    )


def _parse_or_exit(arguments: list[str]) -> argparse.Namespace:
    parser = command_line()
    found, rest = parser.parse_known_args(arguments)
    unknown = [word for word in rest if word.startswith("-") and word != "-"]
    if unknown:
        parser.error(f"unknown option {unknown[0]}")
    if rest:
        parser.print_usage(sys.stderr)
        print(f"{parser.prog}: unexpected argument {rest[0]!r}", file=sys.stderr)
        sys.exit(ExitStatus.FAILURE)  # as the C daemon does
    return found


def _parse_leniently(
    arguments: list[str], ignored: list[str]
) -> tuple[argparse.Namespace, list[str]]:
    """Parse the arguments, skip options with invalid values, and add the reasons to ``ignored``."""
    # Newer versions of argparse would apply the known half of "-lx", and so start in local mode.
    ignored += [f"unknown argument {word}" for word in arguments if _has_unknown_letter(word)]
    parser = command_line()
    words = [word for word in arguments if not _has_unknown_letter(word)]
    parser.exit_on_error = False
    while True:
        try:
            return parser.parse_known_args(words)
        except argparse.ArgumentError as error:
            names = (error.argument_name or "").split("/")
            at = next(at for at, word in enumerate(words) if _name_in(word) in names)
            ignored.append(str(error))
            option = words.pop(at)
            if "=" not in option and at < len(words) and not words[at].startswith("-"):
                del words[at]  # the option's value


def _has_unknown_letter(word: str) -> bool:
    """Whether a command-line word starts with a known short flag, but also has an unknown one.

    For example, ``-lx`` does: ``-l`` is a flag, and ``-x`` is not.
    """
    flags = {short for short, _, _ in _FLAGS}
    return word[:2] in flags and any(f"-{letter}" not in flags for letter in word[2:])


def _name_in(word: str) -> str:
    """Return the option name in ``--option=value`` or ``-ovalue``."""
    return word.partition("=")[0] if word.startswith("--") else word[:2]


def command_line() -> argparse.ArgumentParser:
    """Return the argument parser, which is the source of the man page and shell completions."""
    parser = _Parser(
        prog="pmxcfs",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    for short, long, text in _FLAGS:
        parser.add_argument(
            short, long, dest=f"is_{long.lstrip('-')}", action="store_true", help=text
        )
    for long, default, text in _PATHS:
        about = f"{text}; default: %(default)s"
        parser.add_argument(long, default=default, type=_absolute, metavar="PATH", help=about)
    parser.add_argument(
        "--nodename",
        metavar="NAME",
        help="name of this node; default: the host name up to the first dot",
    )
    parser.add_argument(
        "--ipc-name",
        default=IPC_NAME,
        type=_service_name,
        metavar="NAME",
        help="name of the IPC service for management tools; default: %(default)s",
    )
    parser.add_argument(
        "--log-format",
        choices=("text", "json"),
        default="text",
        help="format of log lines on standard error; default: %(default)s",
    )
    parser.add_argument(
        "--fsync-wait",
        dest="fsync_wait_s",
        type=partial(_seconds, 0, FSYNC_WAIT_S_MAX),
        default=FSYNC_WAIT_S,
        metavar="SECONDS",
        help="how long fsync waits for a majority of the nodes to store the file on disk; "
        "0 waits only for this node's disk (default: %(default)g)",
    )
    parser.add_argument(
        "--fsync-strict",
        dest="is_fsync_strict",
        action="store_true",
        help="fail fsync with EIO if a majority of the nodes has received the changes, but has not "
        "written them to disk within --fsync-wait. By default, fsync then succeeds once the local "
        "disk has them",
    )
    parser.add_argument(
        "--disk-timeout",
        dest="disk_timeout_s",
        type=partial(_seconds, 1, DISK_TIMEOUT_S_MAX),
        default=DISK_TIMEOUT_S,
        metavar="SECONDS",
        help="how long this node renews locks while its disk does not respond. After that, it "
        "refuses all local changes, so that HA fences it (default: %(default)g)",
    )
    parser.add_argument(
        "--history",
        dest="history_mib",
        type=_mebibytes,
        default=HISTORY_MIB,
        metavar="MIB",
        help="maximum size of the change history, which the pmxcfs-ctl commands history, show, "
        "diff and undo use; 0 disables the history (default: %(default)d)",
    )
    parser.add_argument(
        "--metrics-listen",
        type=_local_address,
        metavar="ADDRESS:PORT",
        help="serve metrics for Prometheus, for example on 127.0.0.1:19221; off by default",
    )
    parser.add_argument(
        "--fuse-binding",
        default=FuseBinding.PYFUSE3,
        type=FuseBinding,
        choices=list(FuseBinding),
        help="FUSE library to use; default: %(default)s",
    )
    parser.add_argument(
        "--cluster-id",
        dest="makes_cluster_id",
        action="store_true",
        help="generate the file cluster-id if it is missing. By default, this is only done if the "
        "installed Proxmox VE reads that file",
    )
    strictness = parser.add_mutually_exclusive_group()
    strictness.add_argument(
        "--strict",
        dest="is_strict",
        action="store_true",
        default=os.environ.get("PMXCFS_STRICT") == "1",
        help="refuse what the C daemon refuses, such as chmod 644 or a mount point that contains "
        "files, to test tools that must work with both daemons. "
        "PMXCFS_STRICT=1 in the environment has the same effect",
    )
    strictness.add_argument(
        "--ignore-chmod",
        dest="ignores_chmod",
        action="store_true",
        help="let every chmod and chown succeed without effect, for tools that cannot handle "
        "a failure of these calls. By default, a call that would remove permissions fails",
    )
    parser.add_argument(
        "--version", action=_Version, nargs=0, help="print version and revision, and exit"
    )
    return parser


def _seconds(least: int, most: int, text: str) -> float:
    with suppress(ValueError):
        if least <= float(text) <= most:
            return float(text)
    raise argparse.ArgumentTypeError(f"must be from {least} to {most} seconds")


def _local_address(text: str) -> LocalAddress:
    host, _, port = text.rpartition(":")
    try:
        address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not an IP address with a port, like 127.0.0.1:19221 or [::1]:19221"
        ) from None
    if not address.is_loopback:
        raise argparse.ArgumentTypeError(
            f"{address} may be reachable from other machines, but the metrics endpoint has no "
            "authentication; use a loopback address like 127.0.0.1:19221, and put a proxy in "
            "front of it"
        )
    if not (port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise argparse.ArgumentTypeError(
            f"{port!r} is not a port number; use a number from 1 to 65535"
        )
    return LocalAddress(str(address), int(port))


def _mebibytes(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text) <= HISTORY_MIB_MAX):
        raise argparse.ArgumentTypeError(f"must be a number of MiB from 0 to {HISTORY_MIB_MAX}")
    return int(text)


def _absolute(text: str) -> Path:
    return Path(text).absolute()


def _service_name(text: str) -> str:
    if not _SERVICE_NAME.fullmatch(text):
        raise argparse.ArgumentTypeError(
            "must be 1 to 64 characters long, and contain only letters, digits, dots, hyphens "
            "and underscores"
        )
    return text
