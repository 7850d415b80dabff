"""When those who follow changes hear of them."""

import pytest
import trio

from pmxcfs.history import commits as module
from pmxcfs.history.commits import Commits


class Follower:
    """Follows commits; each effect is a text here."""

    def __init__(self):
        self.now_s = 100
        self.heard = []
        self.commits = Commits(lambda: self.now_s)
        self.commits.take = lambda effects, time_s: self.heard.append((*effects, time_s))
        self.commits.are_followed = True


@pytest.fixture
def follower():
    return Follower()


async def test_they_hear_of_all_together_a_moment_later(follower, autojump_clock):
    follower.commits.put(["a"])
    follower.commits.put(["b", "c"])
    assert not follower.heard
    await trio.sleep(2 * module.KEPT_S)
    follower.commits.put(["d"])
    follower.commits.pass_on()  # somebody wants all of it now
    await trio.sleep(2 * module.KEPT_S)
    follower.commits.put(["e"])
    await trio.sleep(2 * module.KEPT_S)
    assert follower.heard == [("a", "b", "c", 100), ("d", 100), ("e", 100)]


async def test_each_is_told_with_the_second_of_its_commit(follower):
    follower.commits.put(["a"])
    follower.now_s += 1
    follower.commits.put(["b"])
    follower.commits.pass_on()
    assert follower.heard == [("a", 100), ("b", 101)]


async def test_who_needs_the_present_tree_hears_at_once(follower):
    follower.commits.put(["a"])
    follower.commits.are_urgent = True
    follower.commits.put(["b"])
    assert follower.heard == [("a", "b", 100)]


async def test_nothing_is_kept_for_nobody(follower):
    follower.commits.are_followed = False
    follower.commits.put(["a"])
    follower.commits.pass_on()
    assert not follower.heard
