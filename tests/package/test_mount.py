"""The mount with each release's libfuse: 3.14 in Debian 12, and 3.17 in Debian 13."""

import shutil

from tests.package.sites import INSTALL
from tests.support import fuse_terms
from tests.support.races.rounds import PROGRAM, race

PYTHON = "/usr/bin/python3.??"  # the package needs no python3


def test_both_bindings_agree_on_the_same_terms_with_the_kernel(node):
    shutil.copy(fuse_terms.__file__, node.disk / "root")
    node.run(f"{INSTALL} strace && {PYTHON} /root/fuse_terms.py pmxcfs")


def test_some_order_explains_all_racing_calls(node):
    shutil.copy(PROGRAM, node.disk / "root")
    node.until("systemctl is-active pve-cluster && mkdir /etc/pve/races")
    race(
        node.lab.attach_argv(
            node.name, ["sh", "-c", f"exec {PYTHON} /root/racer.py /etc/pve/races"]
        )
    )
