"""pmxcfs: the Proxmox cluster file system, in Python.

This module provides the release version, and the git revision that it was built from.
"""

from importlib import import_module

__version__ = "0.1.0"

UNKNOWN = "unknown"
_REPOSITORY = __file__.removesuffix("/pmxcfs/__init__.py")


def version_line(program: str) -> str:
    """Return the line that ``--version`` prints."""
    return f"{program} {__version__} (revision {revision()})"


def revision() -> str:
    """Return the abbreviated commit hash, with "-dirty" if there were uncommitted changes.

    In a build, ``setup.py`` has recorded the hash. In a checkout, it comes from git.
    """
    try:
        return str(import_module("pmxcfs._revision").REVISION)
    except ModuleNotFoundError:
        return _revision_of_checkout()


def _revision_of_checkout() -> str:
    import subprocess  # imported lazily: only a checkout needs these two
    from pathlib import Path

    if not Path(_REPOSITORY, ".git").exists():
        return UNKNOWN
    command = ["git", "-C", str(_REPOSITORY), "describe", "--always", "--dirty", "--exclude=*"]
    try:
        ended = subprocess.run(command, capture_output=True, text=True, timeout=5, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return UNKNOWN
    return ended.stdout.strip() or UNKNOWN
