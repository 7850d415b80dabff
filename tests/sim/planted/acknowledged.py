"""Planted bugs that lose acknowledged changes, each with the checker that detects it."""

from pmxcfs.core.tree.operations import Mkdir
from pmxcfs.daemon.replication import claims, startup_wait
from pmxcfs.daemon.replication.claims import Claims
from pmxcfs.daemon.replication.divergence import detector, lineage
from pmxcfs.daemon.replication.divergence.detector import Past
from tests.sim.checkers.grants import ClaimsReachAll
from tests.sim.checkers.losses import KeepsWhatItDrops
from tests.sim.restarts import RestartsLoseNothing
from tests.sim.world.node import Node


def look_around_for_no_time(patch):
    """Become writable as soon as corosync has quorum, as the C daemon does."""
    patch.setattr(startup_wait, "STARTUP_WAIT_S_MAX", 0.0)


def look_around_for_too_short_a_time(patch):
    patch.setattr(startup_wait, "STARTUP_WAIT_S_MAX", 3.0)


def take_every_member_for_writable(patch):
    patch.setattr(startup_wait.StartupWait, "receive", lambda self, member, *, is_waiting: None)


def wait_for_no_token(patch):
    """Send the ECHO, but do not make the caller wait for it."""
    patch.setattr(Claims, "hold_answers", lambda self, effects: list(effects))


def take_only_locks_for_claims(patch):
    claimed_path = claims.claimed_path

    def claimed_lock(operation, changes):
        return claimed_path(operation, changes) if isinstance(operation, Mkdir) else None

    patch.setattr(claims, "claimed_path", claimed_lock)


def store_no_past(patch):
    """Keep the record of absent nodes only in memory."""
    patch.setattr(Node, "store_past", lambda self, record: None)


def keep_no_tree(patch):
    patch.setattr(detector, "lost_paths", lambda ours, theirs, fork: [])


def keep_every_tree(patch):
    patch.setattr(detector, "lost_paths", lambda ours, theirs, fork: [b"everything"])


def trust_the_end_of_an_era(patch):
    patch.setattr(lineage, "_share_of", lambda entry: 0)


def tell_no_lineage(patch):
    patch.setattr(Past, "receive", lambda self, node_id, lineage: None)


BUGS = [
    (store_no_past, KeepsWhatItDrops),
    (keep_no_tree, KeepsWhatItDrops),
    (keep_every_tree, KeepsWhatItDrops),
    (trust_the_end_of_an_era, KeepsWhatItDrops),
    (tell_no_lineage, KeepsWhatItDrops),
    (wait_for_no_token, ClaimsReachAll),
    (take_only_locks_for_claims, ClaimsReachAll),
]

RESTART_BUGS = [
    (look_around_for_no_time, RestartsLoseNothing),
    (look_around_for_too_short_a_time, RestartsLoseNothing),
    (take_every_member_for_writable, RestartsLoseNothing),
]
