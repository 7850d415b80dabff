"""A stand-in for the host: a mount namespace in which its system folders are overlays.

A lab that is started there cannot change the real files, and whatever it changes can be listed.
"""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.node.paths import SYSTEM_PATH

REPOSITORY = Path(__file__).parents[3]
SYSTEM = ("/etc", "/usr", "/opt", "/var", "/root", "/home")
WITHIN_S = 300 * PATIENCE

PREPARE = """
labs=$1; shift
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/labs && mount --bind "$labs" /run/labs
for folder; do
    mkdir -p "/run/upper$folder" "/run/work$folder"
    mount -t overlay -o "lowerdir=$folder,upperdir=/run/upper$folder,workdir=/run/work$folder" \\
        overlay "$folder"
done
mkdir -p /var/lib/pmxcfs-lab && mount --bind /run/labs /var/lib/pmxcfs-lab
echo ready
read -r _
"""


class StandIn:
    def __init__(self, pid):
        self._pid = pid

    def try_to(self, script, user="root", **variables):
        """Run a shell script in the namespace, in the user's home directory."""
        environment = {
            # The compiled environment has only our own commands, without pytest and Ansible.
            "PATH": f"{Path(sys.executable).parent}:{REPOSITORY}/.venv/bin:{SYSTEM_PATH}",
            "LC_ALL": "C.UTF-8",
            "PYTHONDONTWRITEBYTECODE": "1",
            "PMXCFS_LAB_PATIENCE": str(PATIENCE),
            "HOME": "/root" if user == "root" else f"/home/{user}",
        }
        enter = ["nsenter", f"--target={self._pid}", "--mount"]
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]
        return subprocess.run(
            [*enter, *become, "sh", "-ec", f"cd; {script}"],
            env=environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )

    def run(self, script, user="root", **variables):
        done = self.try_to(script, user, **variables)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def changes(self):
        """Return each entry that differs from the real host's, with its type, mode and content."""
        upper = Path(f"/proc/{self._pid}/root/run/upper")
        return {
            f"/{path.relative_to(upper)}": (
                path.lstat().st_mode,
                path.read_bytes() if path.is_file() and not path.is_symlink() else None,
            )
            for path in upper.rglob("*")
        }


@contextmanager
def stand_in(labs):
    """Yield a stand-in, whose labs of root are stored in a folder. All users can run our code."""
    ours = (REPOSITORY, Path(sys.prefix), Path(sys.base_prefix))
    closed = {
        str(folder)
        for path in ours
        for folder in (path, *path.parents)
        if not folder.stat().st_mode & os.X_OK
    }
    further = sorted(path for path in closed if not path.startswith(SYSTEM))
    argv = ["unshare", "--mount", "sh", "-ec", PREPARE, "sh", labs, *SYSTEM, *further]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, umask=0o22
    ) as holder:
        assert holder.stdout.readline() == b"ready\n"
        host = StandIn(holder.pid)
        host.run(f"chmod {'755' if '/root' in closed else '700'} /root")
        for folder in closed:
            host.run('chmod o+rx "$FOLDER"', FOLDER=folder)
        yield host
