"""The invariant on which clients' caches rely: an answer never changes without its counter."""

from pmxcfs.core.tree.guests import DIRECTORY_OF_KIND
from pmxcfs.daemon.virtual_files import members_text
from tests.sim.checkers.checker import Checker, ViolationError


class CountersFollow(Checker):
    """While a counter of ``.version`` or ``.vmlist`` stays the same, so does its answer."""

    def __init__(self):
        self._caches = {}

    def on_rest(self, node):
        cache = self._caches.setdefault(node.node_id, ClientCache())
        cache.update(tree_answers(node.running.replica.memdb))

    def on_stopped(self, node):
        self._caches.pop(node.node_id, None)


class ClientCache:
    """What a client of one daemon process has cached: a counter and an answer, by name."""

    def __init__(self):
        self._cached = {}

    def update(self, answers):
        """Take the current answers. Raise ViolationError if a client would miss one of them."""
        for name, (counter, answer) in answers.items():
            cached_counter, cached = self._cached.get(name, (0, None))
            if counter and counter == cached_counter and answer != cached:  # 0: do not cache
                sentence = f"{name} has changed without its counter, from {cached} to {answer}"
                raise ViolationError(CountersFollow, sentence)
        self._cached = answers


def tree_answers(memdb):
    """Return the guest list, and the files that have a counter."""
    counters = dict(memdb.counters.count_of)
    for guest in memdb.guests:
        parts = (guest.node.encode(), DIRECTORY_OF_KIND[guest.kind], guest.vmid)
        counters[b"nodes/%s/%s/%d.conf" % parts] = guest.version
    answers = {".vmlist": (memdb.guests.version, memdb.guests.lines())}
    for path, counter in counters.items():
        entry = memdb.tree.find(path)
        answers[path] = (counter, entry and entry.data)
    return answers


def status_answers(status):
    """Return the member list, and the published values."""
    answers = {".members": (status.membership.version, members_text(status))}
    for node, table in status.tables().items():
        for key, value in table.values.items():
            answers[node, key] = (value.version, value.data)
    return answers
