"""pmxcfs: the Proxmox cluster file system, in Python.

This module provides the version, and the revision of the source that was built.
"""

from importlib import import_module

RELEASE = "0.9.0"
"""The release number, from which packaging/version.sh derives the version of each commit."""

UNKNOWN = "unknown"
_REPOSITORY = __file__.removesuffix("/pmxcfs/__init__.py")


def _recorded(name: str) -> str | None:
    """Return the VERSION or REVISION constant that the package build wrote to ``_revision.py``.

    Return None in a source checkout, which has no such module.
    """
    try:
        return str(getattr(import_module("pmxcfs._revision"), name))
    except ModuleNotFoundError:
        return None


__version__ = _recorded("VERSION") or f"{RELEASE}+checkout"
"""The version of this build, as pip shows it. It equals ``RELEASE`` only for the release itself."""


def version_line(program: str) -> str:
    """Return the output of ``--version``."""
    return f"{program} {__version__} (revision {revision()})"


def revision() -> str:
    """Return the abbreviated commit hash, with "-dirty" if there were uncommitted changes."""
    return _recorded("REVISION") or _revision_of_checkout()


def _revision_of_checkout() -> str:
    import subprocess  # imported here to keep the import of this package fast
    from pathlib import Path

    if not Path(_REPOSITORY, ".git").exists():
        return UNKNOWN
    command = ["git", "-C", str(_REPOSITORY), "describe", "--always", "--dirty", "--exclude=*"]
    try:
        ended = subprocess.run(command, capture_output=True, text=True, timeout=5, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return UNKNOWN
    return ended.stdout.strip() or UNKNOWN
