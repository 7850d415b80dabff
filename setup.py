"""Build the C extensions, and record the version; everything else is in pyproject.toml.

With ``PMXCFS_MYPYC=1`` the modules on the write path are compiled too, by mypyc. The package build
and ``make compile`` set it; a checkout runs interpreted.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py

LIBRARIES = {
    "fuse3": "libfuse3-dev",
    "libcpg": "libcpg-dev",
    "libquorum": "libquorum-dev",
    "libcmap": "libcmap-dev",
    "libqb": "libqb-dev",
    "librrd": "librrd-dev",
}
"""The required libraries by their pkg-config names, and the Debian packages with their headers."""

COMPILED = (
    *("process", "loop", "tree", "replication", "node", "storage", "corosync", "fuse"),
    *("status", "ipc", "rrd"),
)
"""The packages on the hot path of changes and published values."""

COLD = {
    # Startup, maintenance, and code run in threads: if compiled, it would starve the event loop.
    *("database", "legacy_logs", "crash_recovery", "schema", "storage_lifecycle"),
    *("merge_bases", "trees", "past_file"),
    *("config_file", "mount", "pyfuse3_binding", "read_timeout", "mountpoint", "installation"),
    *("boost", "instance", "logging", "start_checks", "systemd"),
    "proxy",  # runs as a program
    *("__init__", "ffi_build"),
}
"""Modules of those packages off the write path. Omitting them saves a third of the compile time."""

HOT_ELSEWHERE = (
    "history/author_messages",
    "history/author_tracker",
    "history/coalescing",
    "history/db_rows",
    "history/feed",
    "history/process_identity",
    "merge/divergence",
)
"""The modules of other packages that are on the write path and do not block on the disk."""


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
            "librrd. Missing here, by Debian's names:\n"
            f"    apt-get install {' '.join(packages)}\n"
            "docs/install.md has the names of other systems, and ways without a compiler."
        )


def is_taken(module: Path) -> bool:
    """Whether mypyc can compile a module: it supports neither async generators nor ``except*``."""
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.TryStar):
            return False
        if isinstance(node, ast.AsyncFunctionDef) and any(
            isinstance(part, ast.Yield) for part in ast.walk(node)
        ):
            return False
    return True


def hot_modules() -> list[str]:
    """Return the modules to compile."""
    return [
        str(path)
        for room in COMPILED
        for path in sorted(Path("pmxcfs", room).rglob("*.py"))
        if path.stem not in COLD and is_taken(path)
    ] + [f"pmxcfs/{name}.py" for name in HOT_ELSEWHERE]


def compiled() -> list[Extension]:
    """Return the mypyc extensions: one library for all packages, so that their calls are direct.

    A change costs a tenth less than with one library per package.
    """
    if os.environ.get("PMXCFS_MYPYC") != "1":
        return []
    from mypyc.build import mypycify  # only needed when compiling

    extensions = mypycify(
        ["--config-file=", "--ignore-missing-imports", "--explicit-package-bases", *hot_modules()],
        opt_level="1",  # level 2 takes 50 % longer to compile, and the code is no faster
        debug_level="0",
        group_name="pmxcfs",
        multi_file=True,  # as one file it takes twice as long
    )
    for extension in extensions:  # exported functions cost memory and time at load
        extension.extra_compile_args.append("-fvisibility=hidden")
    return extensions


def git(*words: str) -> str:
    """Return the output of a git command; empty if this is no checkout, or git is missing."""
    if not Path(".git").exists() or not shutil.which("git"):
        return ""
    return subprocess.run(["git", *words], capture_output=True, text=True, check=False).stdout


def revision() -> str:
    """Return the revision being built: from PMXCFS_REVISION, else from git, else empty."""
    given = os.environ.get("PMXCFS_REVISION")
    return given or git("describe", "--always", "--dirty", "--exclude=*").strip()


def version() -> str:
    """Return the release with the commit time as a suffix, so that pip orders builds by age."""
    released = re.search('__version__ = "(.*)"', Path("pmxcfs/__init__.py").read_text())
    assert released is not None
    built = os.environ.get("PMXCFS_BUILD") or git("log", "-1", "--format=%ct").strip()
    return f"{released[1]}.post{built}" if built else released[1]


class BuildWithRevision(build_py):
    """Adds ``pmxcfs._revision`` to the build; an editable install queries git instead."""

    def run(self) -> None:
        """Build the Python modules, and write the revision module."""
        super().run()
        found = revision()
        if found and not self.editable_mode:
            path = Path(self.build_lib, "pmxcfs", "_revision.py")
            path.write_text(f'"""The commit that was built."""\n\nREVISION = {found!r}\n')


if __name__ == "__main__":
    check()
    setup(
        version=version(),
        cffi_modules=[
            "pmxcfs/corosync/ffi_build.py:ffibuilder",
            "pmxcfs/fuse/ffi_build.py:ffibuilder",
        ],
        ext_modules=compiled(),
        cmdclass={"build_py": BuildWithRevision},
        options={"build_ext": {"parallel": len(os.sched_getaffinity(0))}},
    )
