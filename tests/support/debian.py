"""Builds root directories of minimal Debian systems, from the host's mirrors."""

import fcntl
import hashlib
import os
import subprocess
from pathlib import Path

SCRIPT = Path(__file__).parents[2] / "lab/pmxcfs_lab/debian-root.sh"
BUILT_WITHIN_S = 1200


def debian_root(cache, release, packages, *options, variables=None, key=""):
    """Return a root directory in the folder ``cache``. Each is built only once.

    Args:
        packages: their names, separated by white space.
        options: further options of mmdebstrap, such as hooks.
        variables: for the hooks. Other values don't cause a new build.
        key: whatever else the result depends on.
    """
    inputs = (packages.split(), options, SCRIPT.read_text(), key)
    digest = hashlib.sha256(repr(inputs).encode()).hexdigest()[:8]
    root = cache / f"{release}-{digest}"
    cache.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            new = root.with_suffix(".new")
            subprocess.run(["rm", "-rf", "--one-file-system", new], check=True)
            build = [SCRIPT, "--host-mirrors", release, new, packages, *options]
            subprocess.run(
                ["unshare", "--mount", *build, "--dpkgopt=force-unsafe-io"],
                env={**os.environ, "TMPDIR": "/tmp", **(variables or {})},  # hooks use chroot
                check=True,
                timeout=BUILT_WITHIN_S,
            )
            new.rename(root)
    return root


def apt_options():
    """Return how the host's apt reaches its mirrors, such as a proxy."""
    argv = ["apt-config", "dump", "Acquire::http", "Acquire::https", "Acquire::Retries"]
    return subprocess.check_output(argv, text=True)
