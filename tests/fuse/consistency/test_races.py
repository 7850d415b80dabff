"""Programs that race on a standalone mount. ``make races ROUNDS=5000 SEED=7`` runs for longer."""

import sys
from tempfile import TemporaryDirectory

import pytest

from tests.support.races.model import Model
from tests.support.races.rounds import PROGRAM, race

pytestmark = pytest.mark.tier("quick")


@pytest.fixture
def tmpfs():
    with TemporaryDirectory(dir="/dev/shm") as directory:
        yield directory


def test_some_order_explains_all_racing_calls(place):
    race([sys.executable, PROGRAM, place])


def test_the_model_accepts_atomic_calls_on_tmpfs(tmpfs):
    race([sys.executable, PROGRAM, tmpfs, "--atomic"])


@pytest.mark.parametrize("is_cluster", [False, True])
@pytest.mark.parametrize("damage", [lambda text: "\0" + text[1:], lambda text: text[:-1]])
def test_the_model_rejects_a_wrong_byte_and_a_lost_one(tmpfs, damage, is_cluster):
    calls = race([sys.executable, PROGRAM, tmpfs, "--atomic"], rounds=1).calls
    read = [call for call in calls if call.kind == "read" and call.result.strip("\0")][-1]
    read.result = damage(read.result.strip("\0"))
    assert Model(calls, is_cluster=is_cluster).unexplained() == [read]
