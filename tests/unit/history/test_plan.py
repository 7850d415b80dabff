"""What undoing several changes comes to: all that was lost, and nobody's newer work."""

import itertools
import time
from hashlib import sha256

import pytest
import typer

from pmxcfs.cli.ctl.undo import moment_of
from pmxcfs.history.database import Recorded
from pmxcfs.history.plan import DIRECTORY, last_changes, steps_to_undo

FILE = b"storage.cfg"
GUEST, MOVED = b"nodes/a/lxc/100.conf", b"nodes/b/lxc/100.conf"


def digest(text):
    return None if text is None else sha256(text.encode()).digest()


class Changes:
    """Recorded changes, the latest last."""

    def __init__(self):
        self.all = []
        self._numbers = itertools.count(1)
        self.now_s = 1000

    def add(
        self,
        action,
        path,
        before=None,
        after=None,
        *,
        target=None,
        node=1,
    ):
        number = next(self._numbers)
        change = Recorded(
            *(number, self.now_s, number, node, action, path, target, None, False),
            digest=digest(after),
            replaced=digest(before),
        )
        self.all.append(change)


@pytest.fixture
def changes():
    return Changes()


def planned(changes, *, is_exact=False, **present):
    """Return what is to be done by path; by default the changes are what happened last."""
    left = {}
    for change in changes.all:
        left[change.path] = change.digest if change.action != "rename" else None
        if change.action == "mkdir":
            left[change.path] = DIRECTORY
        if change.target is not None:
            left[change.target] = change.digest
    for name, text in present.items():
        left[name.replace("_", ".").encode()] = digest(text)
    steps = steps_to_undo(changes.all, lambda path: True, left.__getitem__, is_exact=is_exact)
    return {step.path: (step.verb, step.wanted) for step in steps}


@pytest.mark.parametrize("is_exact", [True, False])
def test_what_was_lost_comes_back_and_what_is_new_only_goes_on_request(changes, is_exact):
    changes.add("delete", b"d/gone", "text")
    changes.add("delete", b"d")
    changes.add("write", FILE, "old", "")
    changes.add("write", FILE, "", "new")
    changes.add("create", b"made", None, "x")
    assert planned(changes, is_exact=is_exact) == {
        b"d": ("restore", DIRECTORY),
        b"d/gone": ("restore", digest("text")),
        FILE: ("revert", digest("old")),
        b"made": ("remove" if is_exact else "leave", None),
    }


def test_what_was_made_and_removed_since_comes_back(changes):
    for path in (b"made", b"4913", b"a.conf.tmp.7"):
        changes.add("create", path, None, "x")
        changes.add("delete", path, "x")
    assert planned(changes) == {b"made": ("restore", digest("x"))}
    assert planned(changes, is_exact=True) == {}


def test_a_file_that_was_moved_is_moved_back(changes):
    changes.add("rename", b"here", "x", "x", target=b"there")
    assert planned(changes) == {b"here": ("restore", digest("x")), b"there": ("remove", None)}


def test_a_draft_that_has_become_a_file_needs_nothing(changes):
    changes.add("create", b"draft", None, "")
    changes.add("write", b"draft", "", "new")
    changes.add("delete", FILE, "old")
    changes.add("rename", b"draft", "new", "new", target=FILE)
    assert planned(changes) == {FILE: ("revert", digest("old"))}


def test_what_the_history_does_not_know_is_left(changes):
    changes.add("write", FILE, "old", "new")
    assert planned(changes, storage_cfg="newer") == {FILE: ("leave", digest("old"))}


def test_what_is_already_as_it_was_is_not_mentioned(changes):
    changes.add("write", FILE, "old", "new")
    assert planned(changes, storage_cfg="old") == {}


def test_a_file_that_others_have_changed_since_is_left(changes):
    changes.add("write", FILE, "old", "mine")
    changes.add("write", FILE, "mine", "theirs", node=2)
    assert planned(changes)[FILE][0] == "leave"


def test_a_removed_file_comes_back_with_what_others_had_done(changes):
    changes.add("write", FILE, "old", "theirs", node=2)
    changes.add("delete", FILE, "theirs")
    assert planned(changes) == {FILE: ("restore", digest("theirs"))}


def test_guests_are_not_moved_or_removed(changes):
    changes.add("rename", GUEST, "x", "x", target=MOVED)
    changes.add("create", b"nodes/a/lxc/101.conf", None, "x")
    changes.add("delete", b"nodes/a/lxc/102.conf", "x")
    assert {path: verb for path, (verb, _) in planned(changes).items()} == {
        GUEST: "leave",
        MOVED: "leave",
        b"nodes/a/lxc/101.conf": "leave",
        b"nodes/a/lxc/102.conf": "restore",
    }


def test_the_last_change_of_a_directory_is_its_removal_and_not_how_it_was_made(
    changes,
):
    changes.add("mkdir", b"d")
    changes.add("create", b"d/f", None, "x")
    changes.add("delete", b"d/f", "x")
    changes.add("delete", b"d")
    assert [change.revision for change in last_changes(changes.all[::-1])] == [4, 3]


@pytest.mark.parametrize("node", [1, 2])
def test_a_pause_or_another_person_separates_changes(changes, node):
    changes.add("delete", b"d/f", "x")
    changes.now_s += 60 if node == 1 else 0
    changes.add("delete", b"d/g", "x", node=node)
    assert [change.revision for change in last_changes(changes.all[::-1])] == [2]


NOW_S = time.mktime((2026, 12, 24, 15, 0, 0, 0, 0, -1))


@pytest.mark.parametrize(
    ("text", "ago_s"),
    [
        ("10min", 600),
        ("90 s", 90),
        ("1h 30 minutes", 5400),
        ("2d", 172_800),
        ("14:30", 1800),
        ("2026-12-24 14:59:30", 30),
    ],
)
def test_a_moment_is_a_duration_or_a_time(text, ago_s):
    assert moment_of(text, NOW_S) == int(NOW_S) - ago_s


@pytest.mark.parametrize("text", ["", "10", "soon", "5 apples", "25:00", "15:30", "-5min"])
def test_any_other_word_is_refused(text):
    with pytest.raises(typer.BadParameter):
        moment_of(text, NOW_S)
