"""Bugs that lose what was acknowledged, each with the claim that finds it."""

from pmxcfs.replication import arrival, claims
from pmxcfs.replication.claims import Claims
from pmxcfs.tree.operations import Mkdir
from tests.sim.claims import ClaimsReachAll
from tests.sim.restarts import RestartsLoseNothing


def look_around_for_no_time(patch):
    """What the reference does: a daemon is writable as soon as corosync has quorum."""
    patch.setattr(arrival, "LOOK_AROUND_S_MAX", 0.0)


def look_around_for_too_short_a_time(patch):
    patch.setattr(arrival, "LOOK_AROUND_S_MAX", 3.0)


def wait_for_no_token(patch):
    """The ECHO is sent, but the caller does not wait for it."""
    patch.setattr(Claims, "hold_answers", lambda self, effects: list(effects))


def take_only_locks_for_claims(patch):
    claimed_path = claims.claimed_path

    def claimed_lock(operation, changes):
        return claimed_path(operation, changes) if isinstance(operation, Mkdir) else None

    patch.setattr(claims, "claimed_path", claimed_lock)


BUGS = [
    (wait_for_no_token, ClaimsReachAll),
    (take_only_locks_for_claims, ClaimsReachAll),
]

RESTART_BUGS = [
    (look_around_for_no_time, RestartsLoseNothing),
    (look_around_for_too_short_a_time, RestartsLoseNothing),
]
