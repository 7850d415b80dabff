"""A plan is written only after its last guards and its restore point have succeeded."""

from unittest.mock import Mock

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.planner.plan import FileChange, Plan, Replacement
from pmxcfs.tools.restore import procedure
from pmxcfs.tools.restore.procedure import WhileStopped, Wording, carry_out, keep_restore_point

USERS = FileChange(b"user.cfg", None, b"new")


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Return mocks for all that changes the host or this process. The operator agrees."""
    host = Mock()
    host.keep.return_value = tmp_path / "point"
    host.replace.return_value = [tmp_path / "earlier.db"]
    monkeypatch.setattr(procedure.restore_points, "keep", host.keep)
    monkeypatch.setattr(procedure, "replace_host", host.replace)
    monkeypatch.setattr(procedure, "signal", Mock())
    monkeypatch.setattr(procedure, "os", Mock())
    monkeypatch.setattr("pmxcfs.tools.executor.dialogue.ask_yes_no", lambda question: True)
    return host


def restore(host, *, keeps_restore_point=True):
    plan = Plan([USERS], replacement=Replacement(Tree.new(), steps=[USERS]))
    method = WhileStopped(host.check_again, host.last_check, keeps_restore_point)
    carry_out(plan, method, Wording("restore", "Restore?", "all is restored"), Dialogue())


@pytest.mark.parametrize("step", ["check_again", "keep"])
def test_nothing_is_replaced_if_a_step_after_the_question_fails(host, step, capsys):
    getattr(host, step).side_effect = CommandError("refused")
    with pytest.raises(CommandError, match="refused"):
        restore(host)
    host.replace.assert_not_called()
    assert "To revert" not in capsys.readouterr().out


def test_the_restore_point_is_named_even_if_the_replacement_fails(host, capsys):
    host.replace.side_effect = CommandError("full")
    with pytest.raises(CommandError, match="full"):
        restore(host)
    said = capsys.readouterr().out
    assert f"restore --revert {host.keep.return_value}" in said
    assert "all is restored" not in said


def test_without_a_restore_point_the_earlier_state_is_named(host, capsys):
    restore(host, keeps_restore_point=False)
    assert f"is kept in {host.replace.return_value[0]}" in capsys.readouterr().out


def test_no_revert_is_offered_for_a_plan_that_cannot_be_reverted(host, capsys):
    keep_restore_point(Plan([USERS]), Dialogue(), is_revertible=False)
    assert capsys.readouterr().out == f"a snapshot is kept in {host.keep.return_value}\n"
