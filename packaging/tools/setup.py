"""Build pmxcfs-tools with the version of pmxcfs, and without the daemon's entry point."""

import runpy
from pathlib import Path

from setuptools import setup

SHARED = runpy.run_path("shared_setup.py")


class BuildWithoutDaemon(SHARED["BuildWithRevision"]):
    """Omits ``python -m pmxcfs``, which starts the daemon."""

    def run(self) -> None:
        """Build the Python modules, and remove that one."""
        super().run()
        Path(self.build_lib, "pmxcfs/__main__.py").unlink(missing_ok=True)


setup(
    version=SHARED["version_and_revision"]()[0],
    cmdclass={"build_py": BuildWithoutDaemon, "sdist": SHARED["SdistWithRevision"]},
)
