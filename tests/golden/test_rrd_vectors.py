"""Our RRD files equal those recorded from the C daemon, in everything that librrd reports."""

import json
import lzma
import os
import platform
import time
from pathlib import Path

import pytest

from pmxcfs.daemon.rrd.writer import RrdWriter
from tests.support.recorded.archives import found

WITHIN_S = 30

DIGITS = 17 if platform.machine() == "x86_64" else 14
"""The recording is from x86-64. On arm64, librrd has fused multiply-adds, which round only once."""


@pytest.fixture
def recorded(monkeypatch):
    """Return the recording, and switch to its time zone."""
    path = Path(__file__).with_name("vectors") / "rrd.json.xz"
    vector = json.loads(lzma.decompress(path.read_bytes()))
    umask = os.umask(0o027)  # the daemon's umask
    with monkeypatch.context() as patch:
        patch.setenv("TZ", vector["zone"])
        time.tzset()
        yield vector
    time.tzset()
    os.umask(umask)


def written(directory, recorded):
    """Write the recorded metrics to RRD files in a directory."""
    writer = RrdWriter(directory, directory / "no.sock", clock=lambda: recorded["now_s"])
    for key, text in recorded["published"]:
        writer.put(key.removeprefix("rrd/").encode(), text.encode())
    writer.start()
    assert writer.stop(WITHIN_S)
    return writer


def as_text(report):
    """Return JSON whose floats have ``DIGITS`` significant digits."""
    rounded = json.loads(json.dumps(report), parse_float=lambda text: f"{float(text):.{DIGITS}g}")
    return json.dumps(rounded)


def test_rrd_files_of_all_versions_match_the_c_daemon(tmp_path, recorded):
    writer = written(tmp_path, recorded)
    assert writer.written == len(recorded["published"]) == 33
    files = json.loads(json.dumps(found(tmp_path, recorded["now_s"])))
    assert files.keys() == recorded["files"].keys()
    for name, expected in recorded["files"].items():
        assert as_text(files[name]) == as_text(expected), name
