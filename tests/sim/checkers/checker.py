"""What a claim about the cluster looks like."""


class ViolationError(AssertionError):
    """A claim about the cluster, a class or a function, is false."""

    def __init__(self, claim, sentence):
        super().__init__(f"{claim.__name__}: {sentence}")
        self.claim = claim


class Checker:
    """A claim, and the moments at which it is checked. Most claims need few of them."""

    def on_begun(self, request):
        """A local caller asked for something."""

    def on_applied(self, node, operation, before, after):
        """An operation changed the tree in memory."""

    def on_replaced(self, node, before, after):
        """A synchronisation replaced the tree in memory."""

    def on_asked_to_unlock(self, node, request, *, is_granted):
        """The process found a lock expired, or not; only the lowest member acts on it."""

    def on_sent(self, node, data):
        """The process sends a message to the group."""

    def on_committed(self, node):
        """The process has come to rest after the database took changes."""

    def on_answered(self, node, request, result):
        """A local caller is about to be told the result."""

    def on_published(self, node, before, after):
        """The host's corosync.conf was replaced."""

    def on_configuration(self, node):
        """The process read who is in the group with it, or lost the group."""

    def on_rest(self, node):
        """The process has done all that followed from one step, and clients can read a new tree."""

    def on_time_passed(self, node):
        """The process was told that time has gone by, and has done what follows."""

    def on_stopped(self, node):
        """The process is about to be gone."""

    def on_wiped(self, node_id):
        """The node lost its disk, and all that was on it."""

    def on_settled(self, rings):
        """Nothing is under way any more. ``rings`` has the running nodes that hear each other."""

    def refuse(self, sentence):
        """Say how the claim turned out to be false."""
        raise ViolationError(type(self), sentence)
