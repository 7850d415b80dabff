#!/usr/bin/env python3
"""Save the files of /etc/pve in an archive: backup_config.py ARCHIVE.

The last good archive is only replaced if this node has the cluster's current files. Otherwise the
exit status is 75, which asks to try again later.
"""

import json
import os
import sys
import tarfile
from pathlib import Path

MOUNT = Path("/etc/pve")


def why_not_current() -> str | None:
    """Return why the files of this node may be out of date; None if there is no reason."""
    try:
        members = json.loads((MOUNT / ".members").read_text())
    except OSError:  # without the daemon, /etc/pve is an empty directory or a dead mount
        return "pmxcfs is not running"
    if "cluster" in members and not members["cluster"]["quorate"]:
        return "this node has no quorum"
    return None


def save(archive: Path) -> str | None:
    """Write the archive; return why not if it was left as it is."""
    if reason := why_not_current():
        return reason
    new = archive.with_name(f"{archive.name}.new")
    with tarfile.open(new, "w:gz") as tar:
        for path in MOUNT.iterdir():
            if not (path.name.startswith(".") or path.is_symlink()):  # pmxcfs generates those
                tar.add(path, path.name)
    if reason := why_not_current():
        new.unlink()
        return reason
    new.replace(archive)
    return None


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    os.umask(0o077)  # the archive has the cluster's keys
    if reason := save(Path(sys.argv[1])):
        print(f"No backup was made, because {reason}.", file=sys.stderr)
        sys.exit(os.EX_TEMPFAIL)
