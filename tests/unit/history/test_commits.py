"""When those who follow changes hear of them."""

import pytest
import trio

from pmxcfs.history import commits as module
from pmxcfs.history.commits import Commits
from pmxcfs.replication.events import Commit

A, B, C, D, E = (Commit(()) for _ in range(5))


class Follower:
    """Follows commits."""

    def __init__(self):
        self.now_s = 100
        self.heard = []
        self.commits = Commits(lambda: self.now_s)
        self.commits.take = self.heard.append
        self.commits.are_followed = True


@pytest.fixture
def follower():
    return Follower()


async def test_they_hear_of_all_together_a_moment_later(follower, autojump_clock):
    follower.commits.put([A])
    follower.commits.put([B, C])
    assert not follower.heard
    await trio.sleep(2 * module.KEPT_S)
    follower.commits.put([D])
    follower.commits.pass_on()  # somebody wants all of it now
    await trio.sleep(2 * module.KEPT_S)
    follower.commits.put([E])
    await trio.sleep(2 * module.KEPT_S)
    assert follower.heard == [[(A, 100), (B, 100), (C, 100)], [(D, 100)], [(E, 100)]]


async def test_each_is_told_with_the_time_of_its_commit(follower):
    follower.commits.put([A])
    follower.now_s += 1
    follower.commits.put([B])
    follower.commits.pass_on()
    assert follower.heard == [[(A, 100), (B, 101)]]


async def test_who_needs_the_present_tree_hears_at_once(follower):
    follower.commits.put([A])
    follower.commits.are_urgent = True
    follower.commits.put([B])
    assert follower.heard == [[(A, 100), (B, 100)]]


async def test_nothing_is_kept_for_nobody(follower):
    follower.commits.are_followed = False
    follower.commits.put([A])
    follower.commits.pass_on()
    assert not follower.heard
