"""The benchmark's typical values are valid: refused ones would put no load on the daemon."""

import pytest

from bench.typical_load import GUEST_VALUES, NODE_VALUES
from pmxcfs.daemon.rrd.files import archive_update


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"pve-node-9.0/node1", f"86400:7:9:{NODE_VALUES}"),
        (b"pve-vm-9.0/100", f"86400:vm100:running:0:9:{GUEST_VALUES}"),
    ],
)
def test_typical_values_are_valid_rrd_updates(key, text):
    assert ":U" not in archive_update(key, text.encode(), 10).text
