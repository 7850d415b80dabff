"""A run folder of the lab at 2d0d517, with some of its calls, is still validated and plotted."""

import json
import re
import shlex
import shutil
from pathlib import Path

from pmxcfs_lab.cli import app
from pmxcfs_lab.faults.catalogue import to_json
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.runs.run_format import read_faults, read_run
from pmxcfs_lab.runs.runner import timetable_of
from pmxcfs_lab.runs.scenario import BRISK
from typer.testing import CliRunner

FOLDER = Path(__file__).parent / "earlier_run"


def test_an_earlier_run_is_judged():
    done = CliRunner().invoke(
        app, ["judge", str(FOLDER), "--validator", "bounds"], env={"COLUMNS": "120"}
    )
    assert done.exit_code == 0, done.output
    assert "bounds: Every call is answered" in done.output


def test_report_of_earlier_run_lists_the_invariants(tmp_path):
    folder = shutil.copytree(FOLDER, tmp_path / "run")
    assert CliRunner().invoke(app, ["report", str(folder)]).exit_code == 0
    page = (folder / "report.html").read_text()
    assert re.search(r"\d+ invariants were checked", page)


def test_command_line_of_earlier_run_is_still_accepted():
    words = shlex.split(read_run(FOLDER).command)[1:]
    done = CliRunner().invoke(app, ["--lab", "A/B", *words])
    assert "not a valid name for a lab" in str(done.exception)


def test_seed_of_earlier_run_chooses_the_same_faults_at_the_same_frames():
    run = read_run(FOLDER)
    plan = make_plan("lab", len(run.nodes), options=Options(switch=True))
    timed = timetable_of(BRISK.schedule(run.seed, plan, 30.0), run.seed)
    chosen = [(to_json(one.fault), one.event, one.moment) for one in timed]
    recorded = [(event.fault, event.event, event.frame) for event in read_faults(FOLDER)]
    assert json.loads(json.dumps(chosen)) == [list(event) for event in recorded]


def test_an_invariant_that_examined_nothing_is_named():
    words = ["judge", str(FOLDER), "--validator", "bounds", "--validator", "renewals"]
    assert "no data for them: renewals\n" in CliRunner().invoke(app, words).output
