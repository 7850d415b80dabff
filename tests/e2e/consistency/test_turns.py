"""Consistency under a lock: each holder sees the previous holder's writes, with both bindings.

``make suite SUITE=staleness TURNS=10000 SEED=7`` runs it for longer.
"""

import json
import os
import subprocess
from contextlib import ExitStack

import pytest
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability

from tests.e2e.consistency import turn_taker
from tests.e2e.nodes import PYTHON

pytestmark = [pytest.mark.tier("quick"), pytest.mark.lab_has(Capability.SHARED_FOLDERS)]

TURNS = int(os.environ.get("TURNS") or 100)
"""How often the lock passes from one node to the other."""

SEED = os.environ.get("SEED") or "1"
READERS = 2
TURN_S_MAX = 2 * PATIENCE
TOKEN_MS = min(int(3000 * PATIENCE), 30_000)

FOLDER = "/etc/pve/turns"


@pytest.fixture(scope="module")
def lab(make_lab, binding):
    lab = make_lab(2, options=Options(token_ms=TOKEN_MS, daemon=(f"--fuse-binding={binding}",)))
    yield lab
    lab.down()


def test_lock_holders_see_the_model_state_during_concurrent_reads(lab, tmp_path):
    record = tmp_path / "record.json"
    record.write_text(json.dumps({"turns": 0, "holder": None, "model": {}, "last": []}))
    for node in lab.plan.names:
        lab.run(node, "mkdir", "-p", FOLDER, "/etc/pve/priv/lock")

    with ExitStack() as programs:

        def start(node, role, number, *more):
            words = [PYTHON, turn_taker.__file__, role, FOLDER, f"{SEED}-{node}-{number}", *more]
            pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
            program = subprocess.Popen(lab.attach_argv(node, words), text=True, **pipes)
            programs.enter_context(program)
            programs.callback(program.kill)
            return program

        names = lab.plan.names
        readers = [start(node, "disturb", number) for node in names for number in range(READERS)]
        takers = [start(node, "take", 0, str(record), str(TURNS)) for node in names]
        for program in (*takers, *readers):
            complaint = program.communicate(timeout=60 + TURNS * TURN_S_MAX)[1]
            assert program.returncode == 0, complaint

    assert json.loads(record.read_text())["turns"] == TURNS
    lab.trees_are_equal()
