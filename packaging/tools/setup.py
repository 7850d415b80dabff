"""Build pmxcfs-tools with the version of pmxcfs, and without the daemon's entry points."""

import runpy
from pathlib import Path

from setuptools import setup

SHARED = runpy.run_path("shared_setup.py")
DAEMON_MODULES = ("__main__", "daemon", "launch")


class BuildWithoutDaemon(SHARED["BuildWithRevision"]):
    """Omits the modules that start the daemon, whose C extensions are not built."""

    def run(self) -> None:
        """Build the Python modules, and remove those of the daemon."""
        super().run()
        for name in DAEMON_MODULES:
            Path(self.build_lib, "pmxcfs", f"{name}.py").unlink(missing_ok=True)


setup(
    version=SHARED["version_and_revision"]()[0],
    cmdclass={"build_py": BuildWithoutDaemon, "sdist": SHARED["SdistWithRevision"]},
)
