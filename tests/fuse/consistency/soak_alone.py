"""The soak on a mount of its own: ``python -m tests.fuse.consistency.soak_alone --seed 7``.

It starts a daemon in a temporary directory, standalone, and ends it afterwards. Arguments are those
of ``tests.support.soak``, without the directory.
"""

import sys
import tempfile
from pathlib import Path

from tests.support import soak
from tests.support.daemon import Daemon


def main(arguments):
    """Run the soak test; return its exit status, or 1 if the daemon logged a warning."""
    with tempfile.TemporaryDirectory(prefix="pmxcfs-soak-") as directory:
        daemon = Daemon(Path(directory))
        try:
            daemon.start("-l")
            status = soak.main([str(daemon.mountpoint), *arguments])
            ended = daemon.stop()
        finally:
            daemon.kill()
            daemon.detach()
    print("\n".join(daemon.complaints), end="")
    return status or ended or bool(daemon.complaints)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
