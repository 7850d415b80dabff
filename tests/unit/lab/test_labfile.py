"""Lab files: what they mean, what a slip in one gets, and their schema."""

import json
import sys

import jsonschema
import pytest
import yaml
from pmxcfs_lab import Chaos, LabError, LabWarning
from pmxcfs_lab.host.record import LabRecord
from pmxcfs_lab.labfile import model, starting
from pmxcfs_lab.labfile.loading import LabFile
from pmxcfs_lab.node.corosync_conf import corosync_conf
from pmxcfs_lab.plugin.clusters import read_settings

from .test_api import REPOSITORY

TEXT = """\
nodes:
  - &first {name: pve1, votes: 2, daemon: --history 5}
  - {<<: *first, name: no, id: 7, ports: {api: 18006}}
corosync: {token_ms: 3000, wait_for_all: yes, cluster_name: office}
files:
  /etc/pve/a: 007
  b/c: |
    Grüße
guests: {count: 2, on: 7, config: "name: g{vmid}"}
run:
  faults: [{at_s: 1, for_s: 2, fault: isolate node=7}]
"""


@pytest.fixture
def read(tmp_path):
    def read(text, encoding="utf-8"):
        (tmp_path / "lab.yml").write_bytes(text.encode(encoding))
        return LabFile.read(tmp_path / "lab.yml")

    return read


def test_a_file_gives_nodes_settings_contents_and_a_run(read):
    file = read(TEXT)
    plan = file.plan("lab")
    assert plan.select("7,pve1") == ("no", "pve1")
    assert (plan.forwarded(7), plan.settings(plan.node(7))["OPTIONS"]) == (
        {8006: 18006},
        "--history 5",
    )
    for line in ("token: 3000", "wait_for_all: 1", "cluster_name: office", "quorum_votes: 2"):
        assert f" {line}\n" in corosync_conf(plan)
    assert {path: text for path, text in file.contents(plan).items() if text} == {
        "a": b"007",
        "b/c": "Grüße\n".encode(),
        "nodes/no/qemu-server/100.conf": b"name: g100",
        "nodes/no/qemu-server/101.conf": b"name: g101",
    }
    [(begin_s, end_s, fault)] = file.scenario(plan).schedule(1, plan, 9)
    assert (begin_s, end_s, fault.node) == (1, 3, "no")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_means_the_same(read, encoding):
    assert read(f"---\n{TEXT}---\n".replace("\n", "\r\n"), encoding) == read(TEXT)


@pytest.mark.parametrize(
    ("last", "encoding", "words"),
    [
        ("# caf\xe9", "cp1252", "line 3: This is not valid UTF-8"),
        ("# \x1b", "utf-8", "line 3: This is not text"),
        ("", "utf-16-le", "This is not (text|valid UTF-8)"),
    ],
)
def test_a_file_in_another_encoding_is_refused_with_the_cause(read, last, encoding, words):
    comment = "\xfc" * 20 if encoding == "utf-8" else ""
    with pytest.raises(LabError, match=words) as caught:
        read(f"# {comment}\nnodes: 3\n{last}\n", encoding)
    assert "UTF-8" in caught.value.hint


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        ("disk: true\nnods: 3", 2, 'Did you mean "nodes"'),
        ("provider: dokcer", 1, 'Did you mean "docker"'),
        ("strict: ture", 1, 'Did you mean "true"'),
        ("qdevice: true", 1, 'belongs under "corosync"'),
        ("nodes: 33", 1, "at most 32"),
        ("nodes: 3\nnodes: 4", 2, "already given in line 1"),
        ("nodes:\n- a\n- A", 3, "used twice"),
        ("nodes:\n- a\n- a b", 3, "not a host name"),
        ("nodes:\n- name: a\n  binary: nowhere", 3, "no file"),
        ("nodes:\n- ports:\n    shh: 22", 3, 'Did you mean "ssh"'),
        ("nodes:\n\t- a", 2, "has a tab"),
        ("\ndaemon: --histroy 5", 2, 'Did you mean "--history"'),
        ("files:\n  ../passwd: x", 2, "not a path below /etc/pve"),
        ("files:\n  a: x\n  a/b: x", 3, "both a file and a folder"),
        ("guests:\n- count: 2\n- first_vmid: 101", 3, "VMID 101 is taken"),
        ("nodes: [pve1]\nguests:\n  on: pev1", 3, 'Did you mean "pve1"'),
        ("run:\n  traffic:\n  - kind: raeds", 3, 'Did you mean "reads"'),
        ("run:\n  faults:\n  - at_s: 1\n    for_s: 1\n    fault: isolat", 5, 'mean "isolate"'),
        ("run:\n  faults:\n  - {at_s: 1, for_s: 1, fault: kill node=4}", 3, "has no node4"),
        ("run:\n  faults:\n  - {at_s: 1, fault: kill node=1}", 3, '"for_s" is missing'),
        ("run:\n  seconds: 5\n  faults: [{at_s: 5, for_s: 1, fault: x}]", 3, "ends at 6 s"),
        ("run:\n  faults: [{at_s: 1, for_s: 1, fault: port_reset node=1}]", 2, "are: none"),
        ("run:\n  faults: [{at_s: 1, for_s: 1, fault: flap one=1,2}]", 2, "comma in quotes"),
        ("files:\n  a.cfg:\n    keyboard: de", 3, "after the colon"),
        ("", None, "is empty"),
        ("&a {<<: *a}", None, "nested too deeply"),
    ],
)
def test_a_slip_gets_its_line_and_the_nearest_word(read, text, line, words):
    with pytest.raises(LabError, match=words) as caught:
        read(text)
    assert caught.value.line == line


@pytest.mark.parametrize(
    "key", ["strict", "folders", "sample", "bare", "disk", "root_disk", "switch"]
)
def test_each_switch_of_a_file_reaches_the_plan(read, key):
    assert getattr(read(f"image: debian\n{key}: true").plan("lab").options, key)


def test_a_bare_chaos_has_random_faults(read):
    file = read("run:\n  chaos:\n")
    assert file.scenario(file.plan("lab")).faults == Chaos()


def test_another_key_without_a_value_is_reported(read):
    with pytest.warns(LabWarning, match='line 2: "strict" has no value'):
        read("nodes: 1\nstrict:\nimage: null")


def test_the_saved_file_of_a_lab_gives_the_same_plan(read, lab, tmp_path):
    plan = read(TEXT).plan("lab")
    LabRecord(plan, "paper", is_complete=True).write(lab.layout.record)
    content = starting.describe(lab, tmp_path) | {"provider": "docker"}
    assert read(starting.to_yaml(content)).plan("lab") == plan


def test_the_marker_overrides_its_file(read, tmp_path):
    read(TEXT)
    settings = read_settings({"file": tmp_path / "lab.yml", "links": 2})
    assert (settings.nodes, settings.options.token_ms, settings.options.links) == (2, 3000, 2)


def test_the_published_schema_is_current_and_finds_a_typo():
    """To update it: make reference"""
    published = json.loads((REPOSITORY / "lab/lab-file.schema.json").read_text())
    assert published == json.loads(json.dumps(model.schema()))
    with pytest.raises(jsonschema.ValidationError, match="nods"):
        jsonschema.validate({"nods": 3}, published)


def test_the_examples_are_valid_for_the_lab_and_for_the_schema(monkeypatch):
    monkeypatch.setenv("PMXCFS_REFERENCE", sys.executable)
    validator = jsonschema.Draft202012Validator(model.schema())
    for path in (*REPOSITORY.glob("examples/labs/*.yml"), REPOSITORY / "examples/shell/lab.yml"):
        assert LabFile.read(path).plan("lab").names[0] == "pve1"
        validator.validate(yaml.safe_load(path.read_text()))
