"""Build the C extensions, and record the version; everything else is in pyproject.toml.

With ``PMXCFS_MYPYC=1`` the modules on the write path are compiled too, by mypyc. The package build
and ``make compile`` set it; a checkout runs interpreted.
"""

import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

ROOT = Path(__file__).resolve().parent
"""The source directory. packaging/tools/setup.py reads this file through a symbolic link."""

REVISION_MODULE = Path("pmxcfs/_revision.py")

LIBRARIES = {
    "fuse3": "libfuse3-dev",
    "libcpg": "libcpg-dev",
    "libquorum": "libquorum-dev",
    "libcmap": "libcmap-dev",
    "libqb": "libqb-dev",
    "librrd": "librrd-dev",
}
"""The required libraries by their pkg-config names, and the Debian packages with their headers."""

COMPILED = """
    core/host/files core/host/procfs
    core/storage/backlog core/storage/disk_space core/storage/effects core/storage/kept/encoding
    core/storage/checkpoints core/storage/connection core/storage/database core/storage/open_files
    core/storage/spool core/storage/statements
    core/tree/comparison core/tree/entry core/tree/guests core/tree/index
    core/tree/join_placeholder core/tree/limits core/tree/locks core/tree/operations core/tree/paths
    core/tree/state core/tree/tree
    daemon/corosync/cmap daemon/corosync/cpg daemon/corosync/group_member daemon/corosync/handle
    daemon/corosync/quorum daemon/corosync/reconnecting daemon/corosync/sender
    daemon/fuse/attributes daemon/fuse/drafts daemon/fuse/inodes
    daemon/fuse/inode_table daemon/fuse/invalidation daemon/fuse/retention
    daemon/fuse/lowlevel daemon/fuse/operations
    daemon/fuse/pyfuse3_binding daemon/fuse/requests
    daemon/fuse/descriptors daemon/fuse/listings
    daemon/history/author_messages daemon/history/author_tracker daemon/history/coalescing
    daemon/history/db_rows daemon/history/feed
    daemon/ipc/chunks daemon/ipc/daemon_channel daemon/ipc/freshness daemon/ipc/handlers
    daemon/ipc/properties daemon/ipc/protocol
    daemon/loop/coroutines daemon/loop/event_loop daemon/loop/threads
    daemon/node/committer daemon/node/driver daemon/node/save_queue
    daemon/node/fsync daemon/node/identity_check daemon/node/orphaned_locks daemon/node/pacer
    daemon/node/ping daemon/node/status_driver daemon/node/timer daemon/node/vmid_conflicts
    daemon/process/boost daemon/process/counters
    daemon/replication/claims daemon/replication/cluster_id daemon/replication/core
    daemon/replication/divergence/detector
    daemon/replication/divergence/lineage daemon/replication/events
    daemon/replication/fsync/guarantee daemon/replication/fsync/messages
    daemon/replication/fsync/ping daemon/replication/fsync/protocol daemon/replication/gate
    daemon/replication/monitor daemon/replication/replica
    daemon/replication/reverted_files daemon/replication/startup_wait
    daemon/replication/state_machine daemon/replication/status_group daemon/replication/sync
    daemon/replication/tree_group daemon/replication/unapplied daemon/replication/wire
    daemon/rrd/files daemon/rrd/writer
    daemon/status/cluster_log daemon/status/log_entry daemon/status/state daemon/status/values
    daemon/storage/checkpointer daemon/storage/disk_health daemon/storage/lane
    daemon/storage/merge_jobs daemon/storage/pending daemon/storage/schedule daemon/storage/writer
    daemon/virtual_files
"""
"""The modules on the path of changes and published values, by their paths below pmxcfs/.

Startup and maintenance code is left out, which saves a third of the compile time. Do not add a
module that runs as a program, or that works for long in a thread: compiled code holds the GIL, and
would starve the event loop. mypyc supports neither async generators nor ``except*``.
"""

STANDALONE = (
    "daemon/process/boost",
    "core/host/procfs",
    "daemon/ipc/protocol",
    "daemon/ipc/chunks",
)
"""These get their own small library, since the launcher, the proxy or the guard imports them. The
large one would add megabytes to each of those processes."""


def missing() -> list[str]:
    """Return the missing Debian packages needed to build the extensions and our dependencies."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    packages = [] if shutil.which(compiler.split()[0]) else ["gcc", "libc6-dev"]
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        packages.append("python3-dev")
    if not shutil.which("pkg-config"):
        return [*packages, "pkg-config", *LIBRARIES.values()]
    wanted = dict(LIBRARIES)
    if os.environ.get("PMXCFS_WITHOUT_RRD") == "1":  # for labs; our own extensions don't need it
        del wanted["librrd"]
    found = {name: subprocess.call(["pkg-config", "--exists", name]) == 0 for name in wanted}
    return [*packages, *(package for name, package in wanted.items() if not found[name])]


def check() -> None:
    """Exit with an explanation if a build dependency is missing."""
    if packages := missing():
        sys.exit(
            "pmxcfs needs a C compiler and the headers of Python, libfuse 3, corosync, libqb and "
            "librrd. Install the missing Debian packages:\n"
            f"    apt-get install {' '.join(packages)}\n"
            'See docs/install.md: "Libraries" for other systems, and "Without a compiler".\n'
            "pmxcfs-db and pmxcfs-ctl need none of this. To install only these tools, install the "
            "directory packaging/tools, or append #subdirectory=packaging/tools to the git URL."
        )


def hot_modules() -> list[str]:
    """Return the files to compile."""
    return [f"pmxcfs/{name}.py" for name in COMPILED.split()]


def compiled() -> list[Extension]:
    """Return the mypyc extensions: one library for all packages, so that their calls are direct.

    A change costs a tenth less than with one library per package.
    """
    if os.environ.get("PMXCFS_MYPYC") != "1":
        return []
    from mypyc.build import mypycify  # only needed when compiling

    options = ["--config-file=", "--ignore-missing-imports", "--explicit-package-bases"]
    standalone = [f"pmxcfs/{name}.py" for name in STANDALONE]
    extensions = mypycify(
        [*options, *(module for module in hot_modules() if module not in standalone)],
        opt_level="1",  # level 2 takes 50 % longer to compile, and the code is no faster
        debug_level="0",
        group_name="pmxcfs",
        multi_file=True,  # as one file it takes twice as long
    )
    extensions += mypycify(
        [*options, *standalone],
        opt_level="1",
        debug_level="0",
        group_name="pmxcfs_standalone",
        target_dir="build/standalone",
    )
    for extension in extensions:  # exported functions cost memory and time at load
        extension.extra_compile_args = [*extension.extra_compile_args, "-fvisibility=hidden"]
    return extensions


def output_of(*command: str) -> str:
    """Return the output of a command that needs git; empty without git or outside a checkout."""
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        return ""
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return ended.stdout.strip()


def version_and_revision() -> tuple[str, str]:
    """Return the version and commit: as a source archive recorded them, or else from git."""
    if (ROOT / REVISION_MODULE).exists():
        recorded = runpy.run_path(str(ROOT / REVISION_MODULE))
        return recorded["VERSION"], recorded["REVISION"]
    version = output_of("packaging/version.sh")
    if not version:  # an unidentified copy of the source must not pass for the release
        return runpy.run_path(str(ROOT / "pmxcfs/__init__.py"))["RELEASE"] + ".dev0", "unknown"
    revision = output_of("git", "describe", "--always", "--dirty", "--exclude=*")
    return version + ("+dirty" if revision.endswith("-dirty") else ""), revision


def record_version(directory: str) -> None:
    """Write ``pmxcfs._revision`` below a directory, as packaging/export.sh does."""
    version, revision = version_and_revision()
    path = Path(directory, REVISION_MODULE)
    path.unlink(missing_ok=True)  # sdist makes hard links to the source
    path.write_text(
        '"""The version and commit of this build."""\n\n'
        f'VERSION = "{version}"\nREVISION = "{revision}"\n'
    )


class BuildWithRevision(build_py):
    """Adds ``pmxcfs._revision`` to the build; an editable install queries git instead."""

    def run(self) -> None:
        """Build the Python modules, and write the revision module."""
        for stale in Path(self.build_lib).glob("pmxcfs*/**/*.py"):  # may be gone from the source
            stale.unlink()
        super().run()
        if not self.editable_mode:
            record_version(self.build_lib)


class SdistWithRevision(sdist):
    """Adds ``pmxcfs._revision`` to a source distribution, which is built without git."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Collect the source files, and write the revision module."""
        super().make_release_tree(base_dir, files)
        record_version(base_dir)


if __name__ == "__main__":
    check()
    setup(
        version=version_and_revision()[0],
        cffi_modules=[
            "pmxcfs/daemon/corosync/ffi_build.py:ffibuilder",
            "pmxcfs/daemon/fuse/ffi_build.py:ffibuilder",
        ],
        ext_modules=compiled(),
        cmdclass={"build_py": BuildWithRevision, "sdist": SdistWithRevision},
        options={"build_ext": {"parallel": len(os.sched_getaffinity(0))}},
    )
