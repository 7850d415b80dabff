"""The entry point for pytest. It loads the plugin only if the extra `lab` is installed.

An extra can add dependencies, but no files. So the wheel contains the lab even for those who
install only the daemon.
"""

from importlib.util import find_spec

pytest_plugins = ["pmxcfs_lab.plugin"] if find_spec("msgspec") and find_spec("testinfra") else []
