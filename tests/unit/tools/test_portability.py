"""The tools need only their four libraries, and pmxcfs-db needs nothing that only Linux has."""

import subprocess
import sys

import pytest

from pmxcfs.core.tree.operations import Create
from tests.support.crashed_state import crash_after

pytestmark = pytest.mark.tier("ci")

WITHOUT_THE_DAEMON = """
import sys
for name in ("cffi", "prometheus_client", "pyfuse3", "rrdtool", "trio"):
    sys.modules[name] = None
sys.modules["pmxcfs.daemon"] = None
"""

WITHOUT_LINUX = """
import ctypes, os, re, select

class Libc(ctypes.CDLL):
    def __getattr__(self, name):
        if re.match("umount2|inotify|fallocate|prctl|malloc_trim|mallopt|syncfs", name):
            raise AttributeError(name)
        return super().__getattr__(name)

def refuse_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", str(arguments[0]))

ctypes.CDLL = Libc
LINUX = "fdatasync|posix_fa|POSIX_FADV|sched_[gs]et|SCHED_|pidfd|memfd|eventfd|pipe2|O_PATH|O_TMPF"
for name in [*filter(re.compile(LINUX).match, dir(os))]:
    delattr(os, name)
del select.epoll
sys.addaudithook(refuse_proc)
"""
"""Hides the functions, the symbols of libc and the files in /proc that macOS lacks."""

COMMANDS = """
from pmxcfs.tools.db import main
for command in sys.argv[1:]:
    sys.argv[1:] = command.split()
    try:
        main()
    except SystemExit as end:
        assert not end.code, command
"""


def test_all_modules_of_the_tools_load_without_the_daemons_libraries():
    load = (
        "import importlib, pkgutil, pmxcfs.tools as tools\n"
        "for each in pkgutil.walk_packages(tools.__path__, 'pmxcfs.tools.'):\n"
        "    importlib.import_module(each.name)"
    )
    subprocess.run([sys.executable, "-c", WITHOUT_THE_DAEMON + load], check=True)


def test_a_crashed_database_is_read_and_repaired_without_linux(tmp_path):
    (tmp_path / "state").mkdir()
    crash_after(tmp_path / "state/config.db", Create(b"last"), is_committed=True)
    subprocess.run(["tar", "czf", "state.tgz", "state"], cwd=tmp_path, check=True)
    commands = [
        "check state/config.db",
        "dump state.tgz",
        "extract state.tgz files",
        "import files imported.db",
        "snapshot state/config.db copy.db",
        "repair --yes state.tgz repaired.db",
        "diff --only-content copy.db imported.db",
    ]
    script = WITHOUT_THE_DAEMON + WITHOUT_LINUX + COMMANDS
    subprocess.run([sys.executable, "-c", script, *commands], cwd=tmp_path, check=True)
    assert (tmp_path / "files/last").exists()
