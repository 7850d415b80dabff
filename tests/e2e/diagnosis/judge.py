"""Checks status, explain, metrics and alerts against a real write on each node.

Prometheus' own promtool evaluates the alerts, as if the measured state lasted for twenty minutes.
"""

import json
import os
import re
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.provider import on_all

from pmxcfs.core.advice import Condition
from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.support.recipes import recipe_named

ALERTS = REPOSITORY / "docs/monitoring/alerts.yml"
READ_ONLY_ALERTS = {"PmxcfsReadOnly", "PmxcfsDown"}
REFUSAL_ALERTS = {*READ_ONLY_ALERTS, "PmxcfsNotQuorate", "PmxcfsDatabaseRefuses"}
SCRAPE_S, SCRAPES = 30, 40
HEALTHY_WITHIN_S = 60.0 * PATIENCE

TRUE_IN_LAB = {
    each.value
    for each in (Condition.OTHERS_HAVE_TREE, Condition.MAJORITY_RUNS, Condition.PEER_IS_RIGHT)
}
"""The operator's answers to the questions of `explain`, while only one node has a fault."""

_GROWING = re.compile(r"\w+(_total|_sum|_count|_tree_version)\b")
RECORDED = REPOSITORY / "tests/unit/tools/explain/recorded"


def judge(lab, seconds=0):
    """Fail if a node's diagnosis contradicts a write. Return the rounds and alerts of each node."""

    def watch(node):
        probe = (
            f"{REPOSITORY}/tests/e2e/diagnosis/diagnosis_probe.py",
            str(seconds),
            str(PATIENCE),
        )
        ended = lab.exec(node, PYTHON, "-P", *probe, timeout_s=seconds + 150 * PATIENCE)
        assert ended.exit_status == 0, ended.stderr.decode()
        return [json.loads(line) for line in ended.stdout.splitlines()]

    rounds = on_all(lab.plan.names, watch)
    alerts = firing_alerts(rounds)
    for node, (*_, last) in rounds.items():
        said = last["after"]
        story = f"{node}: written={last['written']}, {said['writable']}\n{said['screen']}"
        assert last["verdict"] == "right", story
        if last["written"]:
            assert not alerts[node] & REFUSAL_ALERTS, story
        else:
            assert alerts[node] & READ_ONLY_ALERTS, story
    return rounds, alerts


def firing_alerts(rounds):
    """Return the names of the alerts that fire for each node, or for its whole cluster."""
    series = [each for node in rounds for each in _series(node, rounds[node])]
    query = {"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{SCRAPE_S * SCRAPES}s"}
    test = {"interval": f"{SCRAPE_S}s", "input_series": series, "promql_expr_test": [query]}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "test.yml")
        file.write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
        command = [_promtool(), "test", "rules", file]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
    # The test expects no alert, so promtool lists those that it got.
    output = ended.stdout + ended.stderr
    found = re.findall(r'alertname="(\w+)"([^}]*)', output)
    assert bool(found) == bool(ended.returncode), output
    return {
        node: {name for name, labels in found if f'"{node}"' in labels or "instance" not in labels}
        for node in rounds
    }


def _series(node, rounds):
    """Yield a node's last metrics as time series. Counters keep growing as they did."""
    first, last = rounds[0]["before"], rounds[-1]["after"]
    labels, rules = f'instance="{node}",job="pmxcfs"', ALERTS.read_text()
    yield {"series": f"up{{{labels}}}", "values": f"{int(bool(last['metrics']))}+0x{SCRAPES}"}
    for sample, value in last["metrics"].items():
        name, _, own = sample.removesuffix("}").partition("{")
        growth = value - first["metrics"].get(sample, value) if _GROWING.match(name) else 0
        step = max(0, growth) * SCRAPE_S / (last["time_s"] - first["time_s"])
        if name in rules:
            yield {"series": f"{name}{{{labels},{own}}}", "values": f"{value:f}+{step:f}x{SCRAPES}"}


@cache
def _promtool():
    command = [REPOSITORY / "ci/alerts.sh", "--find-promtool"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def assert_findings(lab, node, name, *codes, probe="facts_probe.py"):
    """Wait until a node has these findings, or none. RECORD=1 saves its facts for unit tests."""

    def check():
        recording = json.loads(lab.run(node, PYTHON, f"{REPOSITORY}/tests/e2e/diagnosis/{probe}"))
        seen = recording["codes"]
        assert {*seen} >= {*codes} if codes else not seen, seen
        if os.environ.get("RECORD"):
            recording["codes"] = [*dict.fromkeys([*seen[:1], *codes])]
            text = json.dumps(recording, separators=(",", ":"))
            Path(RECORDED, f"{name}-{node}.json").write_text(f"{text}\n")

    eventually(check, within_s=HEALTHY_WITHIN_S, every_s=1)


def record(lab, node, name, *codes):
    """With RECORD=1, save the facts of a state that a test has checked in another way."""
    if os.environ.get("RECORD"):
        assert_findings(lab, node, name, *codes)


def next_steps(cook, node):
    """Return the shell lines for the next step of `explain`: its fix, or its recipe's commands."""
    explained = json.loads(cook.shell(node, "pmxcfs-ctl explain --json").stdout)
    findings = [*explained.get("causes", ()), *explained.get("concerns", ())]
    findings += [explained["error"]] if "error" in explained else []
    lines = [each["fix"] for each in findings if each["fix"]]
    for each in findings:
        if each["code"] == "left-out-journal":  # its hint says to remove them afterwards
            logs = [Path(line).name for line in each["details"] if line.startswith("/")]
            lines += [f"pmxcfs-db files --remove {name}" for name in logs]
    recipes = [each["recipe"] for each in findings if each["recipe"]]
    recipes += [one for each in findings for one in each["choices"] if one["if"] in TRUE_IN_LAB]
    for recipe in recipes:
        steps = recipe_named(recipe["page"], recipe["title"]).steps
        lines += [each.command for each in steps if each.node == "node3" and not each.only_looks]
    return lines


def follow_advice(cook, lab):
    """Take the next steps that explain gives until all nodes are healthy; return them."""
    typed = []

    def is_healthy():
        for node in lab.plan.names:
            for command in next_steps(cook, node):
                typed.append(command)
                cook.shell(node, f"{command} --yes" if command.endswith(" merge") else command)
        for node in lab.plan.names:
            ended = cook.shell(node, "pmxcfs-ctl status --json")
            found = json.loads(ended.stdout).get("findings")
            assert found, ended.stdout
            # A lab that goes through one fault after another is rightly called unstable.
            codes = {each["code"] for each in (*found["causes"], *found["concerns"])}
            assert codes <= {"unstable"}, f"after {typed}:\n{ended.stdout.decode()}"

    eventually(is_healthy, within_s=HEALTHY_WITHIN_S, every_s=2)
    return typed
