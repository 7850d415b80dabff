"""Mapping of metrics to RRD files, and validation of their values."""

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.daemon.rrd.files import FUTURE_S_MAX, NODE, archive_update

NOW_S = 1_700_000_000
LIVE_NODE = "100:1:"
LIVE_GUEST = "100:name:running:0:"


def numbers(count):
    return ":".join(str(number) for number in range(1, count + 1))


def padding(count):
    return ":U" * count


@pytest.mark.parametrize(
    ("key", "fields", "file", "text"),
    [
        ("pve2-node/n", LIVE_NODE + f"9:{numbers(12)}", "pve-node-9.0/n", numbers(12) + padding(7)),
        ("pve-node-9.0/n", LIVE_NODE + f"9:{numbers(19)}", "pve-node-9.0/n", numbers(19)),
        ("pve-node-9.2/n", LIVE_NODE + f"9:{numbers(19)}", "pve-node-9.0/n", numbers(19)),
        ("pve-node-10.0/n", LIVE_NODE + f"9:{numbers(25)}", "pve-node-9.0/n", numbers(19)),
        ("pve2.3-vm/7", LIVE_GUEST + f"9:{numbers(10)}", "pve-vm-9.0/7", numbers(10) + padding(7)),
        ("pve-vm-9.0/7", LIVE_GUEST + f"9:{numbers(17)}", "pve-vm-9.0/7", numbers(17)),
        ("pve-vm-9.1/7", LIVE_GUEST + f"9:{numbers(18)}", "pve-vm-9.0/7", numbers(17)),
        ("pve2-storage/n/s", f"9:{numbers(2)}", "pve-storage-9.0/n/s", numbers(2)),
        ("pve-storage-9.0/n/s", f"9:{numbers(2)}", "pve-storage-9.0/n/s", numbers(2)),
        ("pve-storage-9.9/n/s", f"9:{numbers(4)}", "pve-storage-9.0/n/s", numbers(2)),
    ],
)
def test_all_key_versions_map_to_the_current_file_format(key, fields, file, text):
    update = archive_update(key.encode(), fields.encode(), NOW_S)
    assert (update.file, update.text) == (file, f"9:{text}")


@pytest.mark.parametrize(
    ("key", "fields"),
    [
        ("pve2-node/n", LIVE_NODE + f"9:{numbers(11)}"),
        ("pve2-node/n", LIVE_NODE + f"9:{numbers(13)}"),
        ("pve-node-9.0/n", LIVE_NODE + f"9:{numbers(20)}"),
        ("pve-node-9.1/n", LIVE_NODE + f"9:{numbers(18)}"),
        ("pve2.3-vm/7", LIVE_GUEST + f"9:{numbers(9)}"),
        ("pve-vm-9.0/7", LIVE_GUEST + f"9:{numbers(16)}"),
        ("pve-storage-9.0/n/s", "9:1"),
        ("pve-storage-9.0/n/s", "9:1:2:3"),
        ("pve-storage-9.0/n/s", "9"),
        ("pve-storage-9.0/n/s", ""),
    ],
)
def test_a_wrong_count_of_columns_is_refused(key, fields):
    with pytest.raises(ProtocolError, match="columns instead of"):
        archive_update(key.encode(), fields.encode(), NOW_S)


@pytest.mark.parametrize(
    "key",
    [
        b"pve2-vm/100",  # never a valid key format
        b"pve2-node",
        b"pve2-node/",
        b"pve2-node/..",
        b"pve2-node/.hidden",
        b"pve2-node/a/b",
        b"pve-node-../x/y",
        b"pve-node-",
        b"pve2.3-vm/../../x",
        b"pve-vm-9.0/a b",
        b"pve-vm-9.0/a\nFLUSHALL",
        b"pve-vm-9.0/\xff",
        b"pve-vm-9.0/-t",
        b"pve-vm-9.0/" + b"a" * 220,
        b"pve2-storage/n",
        b"pve2-storage//s",
        b"pve2-storage/n/",
        b"pve2-storage/../s",
        b"pve2-storage/n/..",
        b"pve2-storage/n/s/t",
        b"/etc/passwd",
        b"",
    ],
)
def test_a_key_that_names_no_file_is_refused(key):
    text = (LIVE_GUEST + f"9:{numbers(17)}").encode()
    with pytest.raises(ProtocolError, match=r"valid file name|unknown kind|not ASCII"):
        archive_update(key, text, NOW_S)


@pytest.mark.parametrize("value", ["1", "-1", "+1.5", ".5", "1.", "1e3", "1.5E-03", "U"])
def test_numbers_are_written_as_they_are(value):
    update = archive_update(b"pve2-storage/n/s", f"9:{value}:2".encode(), NOW_S)
    assert update.text == f"9:{value}:2"


@pytest.mark.parametrize("value", ["nan", "NaN", "-inf", "Infinity"])
def test_non_numeric_value_is_written_as_unknown(value):
    update = archive_update(b"pve2-storage/n/s", f"9:{value}:2".encode(), NOW_S)
    assert update.text == "9:U:2"


@pytest.mark.parametrize(
    "value", ["", " 1", "1 ", "1,5", "0x10", "1e400", "9" * 90, "UU", "--1", "\n", "\u00b2", "1_0"]
)
def test_invalid_values_are_refused(value):
    with pytest.raises(ProtocolError):
        archive_update(b"pve2-storage/n/s", f"9:{value}:2".encode(), NOW_S)


@pytest.mark.parametrize("value", ["1.5", "1e3", "+1"])
def test_counter_accepts_only_integers(value):
    fields = (LIVE_NODE + f"9:{numbers(19)}").split(":")
    fields[3 + NODE.columns.index("netin")] = value
    with pytest.raises(ProtocolError, match="netin"):
        archive_update(b"pve-node-9.0/n", ":".join(fields).encode(), NOW_S)


@pytest.mark.parametrize("stamp", [f"{NOW_S}", f"{NOW_S + FUTURE_S_MAX}", "1.5"])
def test_times_are_written_as_they_are(stamp):
    update = archive_update(b"pve2-storage/n/s", f"{stamp}:1:2".encode(), NOW_S)
    assert update.text == f"{stamp}:1:2"


def test_timestamp_n_becomes_the_time_of_arrival():
    assert archive_update(b"pve2-storage/n/s", b"N:1:2", NOW_S).text == f"{NOW_S}:1:2"


@pytest.mark.parametrize(
    "stamp", [f"{NOW_S + FUTURE_S_MAX + 1}", "-1", "", "U", "now", "--daemon=x", "12:30@"]
)
def test_invalid_timestamps_are_refused(stamp):
    with pytest.raises(ProtocolError):
        archive_update(b"pve2-storage/n/s", f"{stamp}:1:2".encode(), NOW_S)


def test_unarchived_field_may_contain_anything():
    text = "100:\xff../..;\n:running:0:".encode() + f"9:{numbers(17)}".encode()
    assert archive_update(b"pve-vm-9.0/7", text, NOW_S).text == f"9:{numbers(17)}"
