"""APT repositories of existing packages, which machines add as docs/install.md describes."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager

from tests.support.machines import REPOSITORY
from tests.support.pages import typed

PAGE = "docs/install.md"
DIRECTORY = "srv/pmxcfs"
"""The repository's location on a machine."""
# The machines have no network, so `apt-get update` keeps Debian's package lists as they are.
OFFLINE = 'Dir::Etc::SourceList "/dev/null";\nAPT::Get::List-Cleanup "false";\n'


def run_repository_script(*arguments, key=None):
    """Run packaging/repository.sh; ``key`` is the environment from ``signing_key``."""
    return subprocess.run(
        [REPOSITORY / "packaging/repository.sh", *arguments],
        env=os.environ | {"SIGNING_KEY": ""} | (key or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def build_repository(directory, *files, key=None):
    ended = run_repository_script(directory, *files, key=key)
    assert ended.returncode == 0, ended.stderr
    return directory


@contextmanager
def signing_key(home):
    """Create a key in an empty directory, and yield the environment that selects it."""
    subprocess.run(
        [REPOSITORY / "dependencies/apt-install.sh", "--packages", "gpg", "gpg-agent"], check=True
    )
    home.chmod(0o700)
    name = "release@example.invalid"
    generate = ["--batch", "--passphrase=", "--quick-generate-key", name, "ed25519", "sign"]
    try:
        subprocess.run(["gpg", "--homedir", home, *generate], capture_output=True, check=True)
        yield {"GNUPGHOME": str(home), "SIGNING_KEY": name}
    finally:
        subprocess.run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"], check=True)


def copy_repository(machine, *packages, key=None):
    """Build a repository of these packages, and copy it to a machine in place of an earlier one."""
    machine.run(f"rm -rf /{DIRECTORY}")
    with tempfile.TemporaryDirectory() as directory:
        built = build_repository(f"{directory}/dist", *packages, key=key)
        shutil.copytree(built, machine.disk / DIRECTORY)


def add_repository(machine, *packages, key=None):
    """Put a repository of these packages on a machine, and add it to apt's sources."""
    copy_repository(machine, *packages, key=key)
    (machine.disk / "etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";')
    (machine.disk / "root/offline.conf").write_text(OFFLINE)
    signed, unsigned = typed(PAGE, "Add the repository to a node")
    for command in signed if key else unsigned:
        machine.run(command)


def installation_commands():
    """Return the manual's commands that update the package lists, and install or upgrade."""
    ((update, install),) = typed(PAGE, "Install or upgrade from the repository")
    return f"APT_CONFIG=/root/offline.conf {update}", install
