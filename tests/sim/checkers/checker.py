"""The base class of the simulator's invariant checkers."""


class ViolationError(AssertionError):
    """An invariant is violated. The error names its checker, which is a class or a function."""

    def __init__(self, claim, sentence):
        super().__init__(f"{claim.__name__}: {sentence}")
        self.claim = claim


class Checker:
    """Checks one invariant. Subclasses override the event hooks that they need."""

    def on_begun(self, request):
        """A local caller has submitted a request."""

    def on_applied(self, node, operation, before, after):
        """An operation changed the tree in memory."""

    def on_replaced(self, node, before, after):
        """A synchronisation replaced the tree in memory."""

    def on_asked_to_unlock(self, node, request, *, is_granted):
        """The process has checked whether a lock has expired. Only the lowest member acts on it."""

    def on_sent(self, node, data):
        """The process sends a message to the group."""

    def on_committed(self, node):
        """The process has finished a step in which it committed changes to the database."""

    def on_answered(self, node, request, result):
        """A local caller is about to receive its result."""

    def on_published(self, node, before, after):
        """The host's corosync.conf was replaced."""

    def on_configuration(self, node):
        """The process has received a membership change, or has lost its connection to the group."""

    def on_rest(self, node):
        """The process has finished a step, and clients can read the changed tree."""

    def on_time_passed(self, node):
        """The process has handled a timer tick."""

    def on_stopped(self, node):
        """The process is about to exit."""

    def on_wiped(self, node_id):
        """The node has lost all data on its disk."""

    def on_settled(self, rings):
        """No messages are in flight any more. ``rings`` has the running nodes of each ring."""

    def refuse(self, sentence):
        """Raise a ``ViolationError`` that describes the violation."""
        raise ViolationError(type(self), sentence)
