"""The child process for librrd is replaced if it hangs."""

import signal

import pytest

from pmxcfs.core.host.children import start_module
from pmxcfs.daemon.rrd import librrd


def test_a_call_is_answered_although_the_child_was_stopped(monkeypatch, tmp_path):
    children = []

    def start(*arguments, **options):
        children.append(start_module(*arguments, **options))
        if len(children) == 1:
            children[0].send_signal(signal.SIGSTOP)
            monkeypatch.setattr(librrd, "REPLY_S_MAX", 60)
        return children[-1]

    monkeypatch.setattr(librrd, "start_module", start)
    monkeypatch.setattr(librrd, "REPLY_S_MAX", 0.1)
    library, path = librrd.Librrd(), tmp_path / "graph"
    create = ("create", str(path), "DS:a:GAUGE:120:U:U", "RRA:AVERAGE:0.5:1:1")
    with pytest.raises(librrd.LibrrdError, match="hangs"):
        library.call(*create)
    library.call(*create)
    library.close()
    assert path.exists()
    assert [child.wait(60) for child in children] == [-signal.SIGKILL, 0]
