"""The lab's command line: messages for missing labs and invalid arguments."""

import json
from contextlib import nullcontext
from datetime import datetime
from functools import partial
from typing import get_args

import pytest
import typer.main
from pmxcfs_lab import FaultKind, LabError, cli
from pmxcfs_lab.cli import runs, view
from pmxcfs_lab.cluster.status import NodeStatus
from pmxcfs_lab.host import record
from rich.console import Console
from typer.testing import CliRunner

from tests.support.synthetic_run import write_run
from tests.unit.lab.fake_provider import PLAN


@pytest.fixture(autouse=True)
def _no_labs(tmp_path, monkeypatch):
    monkeypatch.setattr(record.Layout.__init__, "__defaults__", (tmp_path, tmp_path))
    monkeypatch.setattr("os.geteuid", lambda: 0)


def run(capsys, *arguments):
    """Run the program, which must fail; return its error output."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.argv", ["pmxcfs-lab", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
    assert caught.value.code == (125 if "exec" in arguments else 1)
    return capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments", [["status"], ["exec", "1", "--", "true"], ["kill", "2"], ["heal"], ["wait"]]
)
def test_subcommand_reports_a_missing_lab(capsys, arguments):
    said = run(capsys, "--lab", "nowhere", *arguments)
    assert 'There is no lab "nowhere".' in said


def test_the_labs_name_may_come_from_the_environment(capsys, monkeypatch):
    monkeypatch.setenv("LAB", "elsewhere")
    assert '"elsewhere"' in run(capsys, "status")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--lab", "A/B", "status"], "not a valid name for a lab"),
        (["up", "--nodes", "33"], "between 1 and 32 nodes"),
        (["--provider", "podman", "up"], 'There is no provider "podman"'),
        (["--provider", "docker", "up", "--nodes", "6"], "docker supports at most 5 nodes"),
        (["up", "--binary", "2=/nonexistent"], "no file /nonexistent"),
        (["up", "--binary", "/bin/true"], "is not NODE=PATH"),
        (["up", "--database", "/nonexistent"], "no file /nonexistent"),
        (["kill", "0"], "is not a node"),
    ],
)
def test_invalid_argument_gets_a_clear_error(capsys, arguments, words):
    assert words in run(capsys, *arguments)


def test_the_table_fits_a_terminal_of_80_columns():
    rows = [
        NodeStatus(name, "up", "up", True, PLAN.names, "synced", tree_version=12345, equal=True)
        for name in PLAN.names
    ]
    console = Console(width=80)
    with console.capture() as capture:
        console.print(view.status_table("lab", rows))
    (line,) = (line for line in capture.get().splitlines() if "node2" in line)
    assert line.split() == ["node2", "up", "up", "yes", "1", "2", "synced", "12345", "yes"]


def test_suggested_commands_can_be_pasted():
    assert " ./lab.py --lab two kill 1 " in view.suggested_commands("./lab.py", "two")
    assert " sh kill 1 " in view.suggested_commands("/bin/sh", "lab")


def test_run_refuses_an_existing_lab(capsys, monkeypatch):
    """A run removes its lab at the end, which would destroy the existing lab's data."""
    monkeypatch.setattr(runs, "existing_labs", lambda: ["mine"])
    monkeypatch.setenv("LAB", "mine")
    said = run(capsys, "run", "--minutes", "1")
    assert 'Lab "mine" already exists. A run needs a new lab' in said


def test_replay_refuses_an_existing_output_folder(capsys, tmp_path):
    write_run(tmp_path / "first")
    said = run(capsys, "replay", str(tmp_path / "first"), "--folder", str(tmp_path / "first"))
    assert "already exists" in said


@pytest.mark.parametrize("verb", ["", *typer.main.get_command(cli.app).commands])
def test_help_is_plain_text_and_shows_no_value_for_flags(verb):
    shown = CliRunner().invoke(cli.app, [*verb.split(), "-h"])
    assert shown.exit_code == 0
    assert shown.output.startswith("Usage: ")
    assert "<bool>" not in shown.output


def test_help_lists_each_subcommand_once_with_its_whole_summary():
    shown = " ".join(CliRunner().invoke(cli.app, ["--help"]).output.replace(" * ", " ").split())
    for name, command in typer.main.get_command(cli.app).commands.items():
        assert shown.count(f" {name} {command.help.splitlines()[0]}") == 1


def test_every_subcommand_has_json_unless_it_runs_another_program():
    commands = typer.main.get_command(cli.app).commands
    plain = {
        name for name, it in commands.items() if all("--json" not in p.opts for p in it.params)
    }
    assert plain == {"exec", "nested", "ssh", "wait-for-exit", "with"}


@pytest.mark.parametrize(
    ("words", "status", "message"),
    [
        ("status", 1, "no lab"),
        ("logs", 2, "Missing argument"),
        ("up --history x", 64, "--history"),
        ("up -f /nonexistent", 1, "cannot be read"),
    ],
)
def test_errors_have_one_shape_in_json(capsys, monkeypatch, words, status, message):
    monkeypatch.setattr("sys.argv", ["pmxcfs-lab", *words.split(), "--json"])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    error = json.loads(capsys.readouterr().out)["error"]
    assert error.keys() == {"message", "hint", "line", "exit_status"}
    assert error["exit_status"] == caught.value.code == status
    assert message in error["message"]


def test_a_hint_names_the_chosen_lab(capsys):
    assert "`pmxcfs-lab --lab two up`" in run(capsys, "--lab", "two", "status")


@pytest.fixture
def ask(lab, monkeypatch):
    """A function that returns the JSON of a subcommand, on a fake lab."""
    lab.up(PLAN)
    monkeypatch.setattr(view, "open_lab", lambda *_: lab)
    invoke = partial(CliRunner().invoke, cli.app, catch_exceptions=False)
    return lambda line: json.loads(invoke([*line.split(), "--json"]).stdout)


def test_one_fault_is_healed_and_the_status_has_the_other(ask):
    ask("fault isolate node=1")
    ask("fault isolate node=2")
    with pytest.raises(LabError, match="Several active faults"):
        ask("heal isolate")
    ask("heal isolate node=1")
    [fault] = ask("status")["faults"]
    assert (fault["name"], fault["fields"]) == ("isolate", {"node": "node2"})
    assert datetime.fromisoformat(fault["since"]).tzinfo


def test_heal_waits_for_the_rejoin_after_a_partition(ask, lab, monkeypatch):
    ask("partition 1")
    waits = []
    monkeypatch.setattr(lab, "wait", lambda **_: waits.append(len(lab.groups())))
    assert ask("heal")["healed_partition"]
    assert waits == [1]


def test_heal_names_a_node_that_stays_dead(ask):
    ask("kill 2")
    ask("fault isolate node=1")
    assert ask("heal")["stopped"] == {"node2": ["corosync", "pmxcfs"]}


def test_each_kind_of_fault_has_a_description_and_a_type(ask):
    kinds = ask("faults")["kinds"]
    assert {kind["name"] for kind in kinds} == set(get_args(FaultKind))
    assert len({kind["about"] for kind in kinds if kind["about"].endswith(".")}) == len(kinds)


def timed(*faults):
    return f"faults: {[{'at_s': 1, 'for_s': 2, 'fault': fault} for fault in faults]}"


@pytest.mark.parametrize("verb", [["check"], ["run", "-f"]], ids=["check", "run"])
@pytest.mark.parametrize(
    ("settings", "faults", "words"),
    [
        ("provider: vagrant", timed("disk_full node=1"), "vagrant has no simulated disks"),
        (
            "provider: vagrant",
            "chaos: {kinds: [kill, disk_stall]}",
            "vagrant has no simulated disks",
        ),
        ("nodes: 3", timed("root_freeze node=1"), "needs machines"),
        ("nodes: 1", timed("isolate node=1"), "at least 2 nodes"),
        ("nodes: 2", timed("partition groups=1,2"), "affect no link"),
        ("local: true", timed("kill node=1 service=corosync"), "without corosync"),
        ("nodes: 3", timed("mute node=1", "mute node=1"), "active already"),
        ("nodes: 3", "chaos: {kinds: [kill, forced_quorum]}", "never chosen at random"),
        ("nodes: 3", "chaos: {}, seconds: 5", "Make the run longer"),
    ],
)
def test_a_run_that_cannot_have_its_faults_is_refused(
    capsys, tmp_path, monkeypatch, verb, settings, faults, words
):
    monkeypatch.delenv("PROVIDER", raising=False)
    monkeypatch.setattr(runs, "guarded", nullcontext)
    (tmp_path / "lab.yml").write_text(f"{settings}\nrun: {{{faults}}}")
    assert words in " ".join(run(capsys, *verb, str(tmp_path / "lab.yml")).split())


def test_a_partition_into_one_group_is_refused(capsys, lab, monkeypatch):
    lab.up(PLAN)
    monkeypatch.setattr("pmxcfs_lab.cli.faults.open_selected_lab", lambda _: lab)
    assert "would cut no link" in run(capsys, "partition", "1,2")
