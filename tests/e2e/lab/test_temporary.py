"""A command's temporary lab is gone when the command ends."""

import pytest
from pmxcfs_lab.cli.temporary import guarded
from pmxcfs_lab.lab import open_lab


@pytest.mark.needs("root")
def test_a_command_that_is_interrupted_in_its_clean_up_waits_for_the_removal(monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    lab = open_lab("interrupted-clean-up", print)
    lab.folder.mkdir(parents=True, exist_ok=True)
    try:
        with pytest.raises(KeyboardInterrupt), guarded(lab):
            raise KeyboardInterrupt
        assert not lab.folder.exists()
    finally:
        lab.down()
