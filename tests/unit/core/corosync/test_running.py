"""Reading the QDevice's vote from the output of corosync-quorumtool."""

import pytest

from pmxcfs.core.corosync import running
from tests.support.editing_mistakes import GOOD

DEVICE = GOOD.replace("quorum {", "quorum {\n  device {\n    model: net\n  }")
PRINTED = """\
Votequorum information
----------------------
Expected votes:   3

    Nodeid      Votes    Qdevice Name
         1          1    A,V,NMW node1 (local)
"""


@pytest.mark.parametrize(
    ("row", "votes"),
    [
        ("         0          1            Qdevice", 1),
        ("         0          0            Qdevice (votes 1)", 0),
        ("", 0),  # corosync-qdevice has never run
    ],
)
def test_votes_are_queried_only_if_a_qdevice_is_configured(tmp_path, monkeypatch, row, votes):
    conf = tmp_path / "corosync.conf"
    monkeypatch.setattr(running, "QUORUMTOOL", ("echo", PRINTED + row))
    assert running.device_votes(conf) is None
    conf.write_text(GOOD)
    assert running.device_votes(conf) is None
    conf.write_text(DEVICE)
    assert running.device_votes(conf) == votes
    monkeypatch.setattr(running, "QUORUMTOOL", ("false",))  # no corosync
    assert running.device_votes(conf) is None
