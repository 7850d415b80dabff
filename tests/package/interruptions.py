"""Copies a machine's disk at each step of a dpkg run, as if it had been powered off there."""

import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

_SPARES = ("", ".pmxcfs", ".pmxcfs-usr", ".pve-cluster", ".pve-cluster-usr")
_MODULES = "usr/lib/pmxcfs/lib/{python}/site-packages/pmxcfs"
WATCHED = (
    *(f"usr/bin/pmxcfs{spare}" for spare in _SPARES),
    *(f"usr/lib/systemd/system/pve-cluster.service{spare}" for spare in _SPARES),
    *("usr/lib/pmxcfs/bin/pmxcfs", "usr/lib/pmxcfs/previous", "run/pve-cluster.pid"),
    *(f"{_MODULES}/daemon/launch.py", f"{_MODULES}/daemon/launch.py.dpkg-new"),
    *("var/lib/dpkg/diversions", "var/lib/dpkg/info/pmxcfs.list", "var/lib/dpkg/info/pmxcfs.prerm"),
)
"""A step ends when one of these files appears, disappears or is replaced."""

# Hard links save time, but files that are written in place need real copies.
_COPY = """
cp -al "$0" "$1" && cd "$1" && rm -rf var/log/journal
for each in var/lib/dpkg var/lib/pve-cluster; do
    [ ! -e $each ] || { rm -r $each && cp -a "$0/$each" $each; }
done
"""


def images_during(machine, command, directory, only=None):
    """Run a command, and return an image for each step, by the names of the files it changed.

    ``only`` selects the steps that change a file of that name.
    """
    source, library = Path(__file__).with_name("pause.c"), machine.disk / "usr/lib/pause.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source], check=True)
    python = machine.run("dpkg-deb -f /root/pmxcfs.deb Pre-Depends | grep -o 'python3[.0-9]*'")
    paths = [machine.disk / each.format(python=python) for each in WATCHED]
    paths = [path for path in paths if only in (None, path.name)]
    disk, _, base = machine.lab.image_of(machine.name).partition(":")
    images, before = {}, _identities(paths)
    with ThreadPoolExecutor() as threads, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(machine.disk / "run/pause.sock"))
        listener.listen()
        listener.settimeout(0.1)
        running = threads.submit(machine.run, f"LD_PRELOAD=/usr/lib/pause.so {command}")
        while not running.done():
            with suppress(TimeoutError), listener.accept()[0]:
                now = _identities(paths)
                if changed := sorted({path.name for path, _ in now ^ before}):
                    copy = directory / str(len(images))
                    subprocess.run(["sh", "-ec", _COPY, disk, copy], check=True)
                    images[f"{len(images)}: {' '.join(changed)}"] = f"{copy}:{base}"
                before = now
    running.result()
    return images


def _identities(paths):
    identities = set()
    for path in paths:
        with suppress(FileNotFoundError):
            identities.add((path, os.lstat(path).st_ino))
    return identities
