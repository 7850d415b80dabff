"""An invalid corosync.conf is refused on the node where it is written."""

import errno
import os
import re
from pathlib import Path

import pytest

from tests.fuse.calls import refusal

pytestmark = pytest.mark.tier("quick")

GOOD = (Path(__file__).parents[2] / "golden" / "vectors" / "corosync.conf").read_text()
BAD = GOOD.replace("nodeid: 3", "nodeid: 2")


def test_invalid_configuration_is_refused_and_keeps_the_valid_one(
    new_daemon,
    binding,
):
    daemon = new_daemon()
    daemon.start("-l")
    conf, draft = daemon.mountpoint / "corosync.conf", daemon.mountpoint / "corosync.conf.new"
    for text in (GOOD, BAD):
        draft.write_text(text)
        if text == GOOD:
            draft.rename(conf)
    assert refusal(draft.rename, conf) == errno.EBADMSG
    assert conf.read_text() == GOOD
    assert draft.read_text() == BAD
    with conf.open("w") as file:  # an editor that writes in place
        file.write(BAD)
        file.flush()
        assert refusal(os.fsync, file.fileno()) == errno.EIO
        file.seek(0)
        file.write(GOOD)
        file.flush()
        os.fsync(file.fileno())
    assert daemon.stop() == 0
    assert "nodeid 2 is also used by node node2" in "".join(daemon.complaints)


@pytest.mark.parametrize("is_temporary_file", [True, False], ids=["by mv", "in place"])
def test_standalone_host_refuses_the_node_list_of_an_existing_cluster(
    new_daemon, binding, is_temporary_file
):
    daemon = new_daemon()
    daemon.start()
    conf, draft = daemon.mountpoint / "corosync.conf", daemon.mountpoint / "corosync.conf.new"

    def put(text):
        if is_temporary_file:
            draft.write_text(text)
            draft.rename(conf)
        else:
            conf.write_text(text)

    assert refusal(put, GOOD) == errno.EBADMSG
    assert conf not in daemon.mountpoint.iterdir()
    first = re.sub(r"(nodelist \{\s+node \{.*?\}).*?\n\}", r"\1\n}", GOOD, flags=re.DOTALL)
    for text in (first, GOOD):  # a single-node cluster, which then grows
        put(text)
        assert conf.read_text() == text
    assert daemon.stop() == 0
    assert "cluster join" in "".join(daemon.complaints)
