"""A host with a history, backups and a directory in place of its mount."""

import shlex
import shutil
import time
from pathlib import Path

import pytest

from pmxcfs.tools import ctl
from pmxcfs.tools.backup import backup_lookup, host_backups, host_files
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.offline.snapshots import build
from pmxcfs.tools.timeline import history_file, past, present
from tests.support.command_line import CommandLine
from tests.support.scenes.history import Node

DAY_S = 86_400


class Host(Node):
    """A node that records nothing until ``start`` is called, like one with the C daemon."""

    def __init__(self, root, command_line):
        super().__init__(root / "history.db")
        self.stop()
        self.path.unlink()
        self.root, self.mount, self._command_line = root, root / "pve", command_line
        (root / "run").mkdir()
        (root / "backups").mkdir()

    def back_up(self):
        """Make the night's backup, half a day after the last change and before the next."""
        self.pause(DAY_S / 2)
        (self.root / "config.db").unlink(missing_ok=True)
        build(self.memdb.tree, self.root / "config.db")
        result = host_backups.back_up(Settings(str(self.root / "backups"), 99), self.root)
        self.pause(DAY_S / 2)
        return Path(result.archive)

    def export(self):
        if self.recorder:
            self.flush()
        shutil.rmtree(self.mount, ignore_errors=True)
        self.mount.mkdir()
        for path, content in sorted(self.files().items()):
            place = self.mount / path.decode()
            place.mkdir() if content is None else place.write_bytes(content)

    def ctl(self, line):
        self.pause(0.5)
        self.export()
        verb, *words = shlex.split(line.removeprefix("pmxcfs-ctl "))
        return self._command_line(
            verb, "--state-dir", self.root, "--mountpoint", self.mount, *words
        )

    def listed(self, line):
        """Return the lines of a history without their times, revisions and nodes."""
        result = self.ctl(line)
        assert result.status == 0, result.err
        return [each.split(None, 4)[4] for each in result.out.splitlines()]


@pytest.fixture
def host(tmp_path, monkeypatch, capsys):
    host = Host(tmp_path, CommandLine(monkeypatch, capsys, ctl.main))
    with pytest.MonkeyPatch.context() as patch:  # it must end before the node's own patches
        patch.setattr(time, "time", host.clock.time)
        patch.setattr(past, "open_history", history_file.open_history)
        patch.setattr(history_file, "ask", lambda *_: {"history": host.recorder and {"doubt": ""}})
        patch.setattr(present, "mount_on", lambda place: place)
        patch.setattr(host_files, "ROOT", tmp_path)
        patch.setattr(backup_lookup, "DIRECTORY", str(tmp_path / "backups"))
        yield host
    host.close()
