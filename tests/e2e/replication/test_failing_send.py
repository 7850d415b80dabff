"""A change that corosync sends despite an error is not reported as refused, or sent twice."""

import subprocess
from pathlib import Path

import pytest
from pmxcfs_lab.provider import Capability

from bench.fs import program_with
from pmxcfs.daemon.corosync.handle import Code
from tests.e2e.nodes import PYTHON
from tests.support.polling import until

pytestmark = [pytest.mark.tier("ci"), pytest.mark.lab_has(Capability.SHARED_FOLDERS)]

MKDIR = """
import errno, os, sys
try:
    os.mkdir(sys.argv[1])
except OSError as error:
    print(errno.errorcode[error.errno])
"""


def test_a_change_whose_send_fails_late_is_not_refused_and_all_nodes_agree(make_lab, tmp_path):
    library = tmp_path / "failing_send.so"
    source = Path(__file__).with_name("failing_send.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    lab = make_lab(2, binaries={"node1": program_with([], {"LD_PRELOAD": str(library)})})
    for code in (Code.LIBRARY, Code.INTERRUPT):
        path = f"/etc/pve/FAILING {chr(ord('A') + code)}"
        # It succeeds if it is delivered before the connection is closed.
        assert lab.run("node1", PYTHON, "-c", MKDIR, path) in (b"EIO\n", b"")
        until(lambda: lab.exec("node1", "touch", "/etc/pve/later").exit_status == 0, "a change")
        lab.trees_are_equal()
        lab.run("node2", "test", "-d", path)
