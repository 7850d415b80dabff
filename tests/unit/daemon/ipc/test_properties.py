"""Parsing properties from guest configurations, and their JSON response."""

import json
from contextlib import suppress

import pytest

from pmxcfs.core.tree.operations import Create, Delete, Write
from pmxcfs.daemon.ipc import properties as module
from pmxcfs.daemon.ipc.properties import (
    AllProperties,
    UnfinishedError,
    properties_of,
    properties_text,
)
from tests.support.scenes.tree import a_memdb, do

CONFIG = (
    b"name: first\nname: second\nname: third\nlock:\ttab \n tags: no\nblank: \n"
    b"empty:\nnul: a\0b\nend: 1\n[snap]\nsnapshot: 1\n"
)


@pytest.mark.parametrize(
    ("names", "found"),
    [
        ([b"name"], [(b"name", b"third")]),
        ([b"name", b"end"], [(b"name", b"third"), (b"end", b"1")]),
        ([b"name", b"name"], [(b"name", b"third"), (b"name", b"third")]),
        ([b"end", b"lock"], [(b"end", b"1"), (b"lock", b"tab")]),
        ([b"tags"], []),
        ([b"blank"], [(b"blank", b" ")]),
        ([b"empty"], []),
        ([b"nul"], [(b"nul", b"a")]),
        ([b"snapshot"], []),
        ([b"nam"], []),
        ([b""], []),
    ],
)
def test_a_property_is_a_line_that_begins_with_its_name(names, found):
    assert properties_of(CONFIG, names) == found


def test_a_missing_end_of_line_does_not_matter():
    assert properties_of(b"name: x", [b"name"]) == [(b"name", b"x")]


def test_a_large_configuration_is_read_too():
    assert properties_of(b"#\n" * 10_000 + b"name: x\n", [b"name"]) == [(b"name", b"x")]


@pytest.mark.parametrize("value", [b'"', b"\\", b"\t", b"\xff", b"\xc3\xa4", b"\x7f"])
def test_response_is_valid_json_for_any_value(value):
    assert list(json.loads(properties_text(100, [(b"a", value)])))


CONFIGS = "nodes/a/qemu-server/"


def a_cluster(guests):
    memdb = a_memdb("nodes/", "nodes/a/", CONFIGS, "nodes/b/", "nodes/b/lxc/")
    for vmid in range(100, 100 + guests):
        do(memdb, Create(b"nodes/a/qemu-server/%d.conf" % vmid))
        do(memdb, Write(b"nodes/a/qemu-server/%d.conf" % vmid, 0, b"name: n%d\n" % vmid))
    return memdb


def names_of_all(properties, memdb):
    while True:
        with suppress(UnfinishedError):
            text = properties.text(memdb.tree, memdb.guests, [b"name"])
            return {int(vmid): found["name"] for vmid, found in json.loads(text).items()}


def test_answers_for_all_guests_follow_each_change():
    memdb, properties = a_cluster(3), AllProperties()
    assert names_of_all(properties, memdb) == {100: "n100", 101: "n101", 102: "n102"}
    do(memdb, Write(b"nodes/a/qemu-server/100.conf", 0, b"name: new\n", truncate=True))
    do(memdb, Delete(b"nodes/a/qemu-server/101.conf"))
    assert names_of_all(properties, memdb) == {100: "new", 102: "n102"}
    do(memdb, Delete(b"nodes/a/qemu-server/102.conf"))
    do(memdb, Create(b"nodes/b/lxc/102.conf"))
    assert names_of_all(properties, memdb) == {100: "new"}
    do(memdb, Write(b"nodes/b/lxc/102.conf", 0, b"name: moved\n"))
    assert names_of_all(properties, memdb) == {100: "new", 102: "moved"}


def test_reading_many_configurations_yields_to_other_tasks(monkeypatch):
    memdb, properties = a_cluster(100), AllProperties()
    monkeypatch.setattr(module, "TIME_SLICE_S", float("-inf"))  # the scan time extends it
    pauses = 0
    while True:
        try:
            text = properties.text(memdb.tree, memdb.guests, [b"name"])
            break
        except UnfinishedError:
            pauses += 1
    assert pauses == 100 // module.GUESTS_PER_CLOCK_CHECK
    assert len(json.loads(text)) == 100
    properties.text(memdb.tree, memdb.guests, [b"name"])  # fully cached, so it does not pause
