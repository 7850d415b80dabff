"""The questions to Proxmox VE, answered by a mock. tests/pve has its real Perl modules."""

import time
from contextlib import suppress
from pathlib import Path

import pytest

from pmxcfs.core.pve.answers import Complaint, Dropped, RecordedVolumes, Volume
from pmxcfs.tools.system import parsers, perl, volumes
from tests.support.polling import until
from tests.support.proxmox_mock import install_perl_mock


@pytest.fixture
def proxmox(tmp_path, monkeypatch):
    monkeypatch.setenv("PERL5LIB", install_perl_mock(tmp_path))
    monkeypatch.setenv("MOCK_FOLDER", str(tmp_path))
    return tmp_path


def lister(*storages):
    return volumes.VolumeLister("pve", "\n".join(storages).encode())


@pytest.mark.usefixtures("proxmox")
def test_a_listing_includes_volumes_without_a_guest():
    assert lister("full")("pve", b"full") == {
        "full:vm-100-disk-0": Volume(100, 4096),
        "full:iso/a.iso": Volume(None, 0),
    }


@pytest.mark.usefixtures("proxmox")
def test_only_a_storage_that_is_evidently_there_can_be_empty():
    names = ["empty", "inactive", "failing", "warning", "unmounted", "disabled"]
    listing = lister(*names)
    assert [listing("pve", name.encode()) for name in (*names, "undefined")] == [{}, *[None] * 6]


def test_a_hanging_storage_is_unknown_and_does_not_hide_the_others(proxmox, monkeypatch, capsys):
    monkeypatch.setattr(volumes, "ANSWER_S_MAX", 4)
    monkeypatch.setattr(volumes, "QUIET_S", 2)
    began_s = time.monotonic()
    listing = lister("hanging", "full")
    assert listing("pve", b"hanging") is None
    assert "full:vm-100-disk-0" in listing("pve", b"full")
    assert time.monotonic() - began_s < 30
    said = capsys.readouterr().err
    assert "waiting for the storage hanging on pve" in said
    assert "the storage hanging on pve gave no answer within 4 s" in said
    status = Path("/proc", (proxmox / "hanging.pid").read_text(), "status")
    with suppress(FileNotFoundError, ProcessLookupError):  # it is gone
        until(lambda: "zombie" in status.read_text())


def test_another_node_is_only_asked_for_what_this_one_cannot_list(proxmox):
    listing = lister("shared", "full")
    assert "shared:vm-100-disk-0" in listing("other", b"shared")
    assert not (proxmox / "ssh.log").exists()
    assert "full:vm-100-disk-0" in listing("other", b"full")
    assert (listing("offline", b"full"), listing("stranger", b"full")) == (None, None)
    assert (proxmox / "ssh.log").read_text() == "other\n"


def test_only_one_node_waits_for_a_shared_storage_that_fails(proxmox):
    listing = lister("shared-failing", "full")
    assert listing("other", b"shared-failing") is None
    assert "full:vm-100-disk-0" in listing("other", b"full")
    assert (proxmox / "listed.log").read_text().count("shared-failing") == 1


@pytest.mark.usefixtures("proxmox")
def test_recorded_volumes_survive_a_backup():
    lister = volumes.VolumeLister("pve", b"shared\nempty\nfailing")
    recorded = lister.record(["pve", "other", "offline"])
    stored = RecordedVolumes.from_json(recorded.to_json())
    assert stored == recorded
    assert stored("offline", b"shared") == stored("pve", b"shared") != {}
    assert [stored(node, b"empty") for node in ("pve", "other", "offline")] == [{}, {}, None]
    assert stored("pve", b"failing") is None


@pytest.mark.parametrize(
    "text", [b"", b"[]", b'{"a": 1}', b'{"a": {"s": {}}}', b'{"a": {"s": [1]}}', b"[" * 100_000]
)
def test_a_malformed_record_is_refused(text):
    with pytest.raises(ValueError, match=r"malformed|Expecting"):
        RecordedVolumes.from_json(text)


@pytest.mark.usefixtures("proxmox")
def test_a_complaint_has_its_line_but_no_secret():
    files = {
        b"a.cfg": b"good: \xc3\xa4\npassword: hunter2\ngood: 2\nbad:\n",
        b"valid.cfg": b"good: 1",
        b"priv/a.cfg": b"hunter2: 1\n",
        b"no-parser": b"bad: 1",
    }
    assert parsers.ask_parsers(files, ["pve"]) == {
        b"a.cfg": [Complaint(2, "cannot parse password: ...", Dropped.LINE)],
        b"valid.cfg": [],
        b"priv/a.cfg": [Complaint(1, "the line is not valid", Dropped.LINE)],
    }


@pytest.mark.usefixtures("proxmox")
def test_a_hanging_parser_leaves_the_files_unchecked(monkeypatch):
    monkeypatch.setattr(parsers, "ANSWER_S_MAX", 1)
    assert parsers.ask_parsers({b"a.cfg": b"hang: 1\n"}, ["pve"]) == {}


def test_without_proxmox_nothing_is_known(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert not perl.has_proxmox_modules()
    assert parsers.ask_parsers({b"a.cfg": b"bad: 1"}, ["pve"]) == {}
    assert lister("full")("pve", b"full") is None
    assert volumes.VolumeLister("pve", b"full").record(["pve"]) is None


@pytest.mark.parametrize("package", ["PVE::RS::Notify", "Proxmox::RS::Notify"])
def test_the_parser_of_notifications_is_found_under_either_name(proxmox, package):
    parser = f"sub {package}::parse_config {{ PVE::Cluster::parse(@_) }}"
    (proxmox / "PVE/API2.pm").write_text(f"require Mock;\n{parser}\n1;\n")
    verdicts = parsers.ask_parsers({b"notifications.cfg": b"good: 1\nbad: 2\n"}, ["pve"])
    assert verdicts == {b"notifications.cfg": [Complaint(2, "cannot parse bad: ...", Dropped.LINE)]}


@pytest.mark.usefixtures("proxmox")
def test_a_warning_is_told_from_a_dropped_line_and_from_a_dropped_file():
    files = {b"a.cfg": b"old: 1\nbad: 2\n \nold: 3\n", b"b.cfg": b"good: 1\nfatal\n"}
    verdicts = parsers.ask_parsers(files, ["pve"])
    assert {path: [(x.line, x.dropped) for x in each] for path, each in verdicts.items()} == {
        b"a.cfg": [(1, "nothing"), (2, "line"), (3, "nothing"), (4, "nothing")],
        b"b.cfg": [(2, "unit")],
    }


@pytest.mark.usefixtures("proxmox")
def test_a_parser_that_only_returns_the_text_has_checked_nothing():
    files = {b"text.cfg": b"garbage", b"a.cfg": b"good: 1"}
    assert parsers.ask_parsers(files, ["pve"]) == {b"a.cfg": []}
