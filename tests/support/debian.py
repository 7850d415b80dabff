"""Builds root directories of minimal Debian systems, from the host's mirrors."""

import fcntl
import hashlib
import os
import subprocess

BUILT_WITHIN_S = 1200


def debian_root(cache, release, packages, *options, variables=None, key=""):
    """Return a root directory in the folder ``cache``. Each is built only once.

    Args:
        packages: their names, separated by white space.
        options: further options of mmdebstrap, such as hooks.
        variables: for the hooks. Other values don't cause a new build.
        key: whatever else the result depends on.
    """
    sources = _apt_sources(release)
    options = [f"--include={','.join(packages.split())}", *options]
    digest = hashlib.sha256(repr((options, sources, key)).encode()).hexdigest()[:8]
    root = cache / f"{release}-{digest}"
    cache.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            new = root.with_suffix(".new")
            subprocess.run(["rm", "-rf", "--one-file-system", new], check=True)
            options += [f"--aptopt={line}" for line in apt_options().splitlines()]
            options += ["--variant=minbase", "--dpkgopt=force-unsafe-io"]
            subprocess.run(
                ["unshare", "--mount", "mmdebstrap", *options, release, new, *sources],
                env={**os.environ, "TMPDIR": "/tmp", **(variables or {})},  # hooks use chroot
                stdin=subprocess.DEVNULL,
                check=True,
                timeout=BUILT_WITHIN_S,
            )
            new.rename(root)
    return root


def apt_options():
    """Return how the host's apt reaches its mirrors, such as a proxy."""
    return _output("apt-config", "dump", "Acquire::http", "Acquire::https", "Acquire::Retries")


def _apt_sources(release):
    """Return the host's Debian mirrors for a release. Without any, mmdebstrap chooses."""
    sources = []
    for label, suite in (("Debian", release), ("Debian-Security", f"{release}-security")):
        found = _output("apt-get", "indextargets", "--format=$(REPO_URI)", f"Label: {label}")
        sources += [f"deb {uri} {suite} main" for uri in found.split()[:1]]
    return sources


def _output(*argv):
    return subprocess.check_output(argv, text=True)
