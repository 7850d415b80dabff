"""Replicates the configuration tree and the cluster status to all nodes.

**Overview.** This is state machine replication on top of corosync, which delivers every message to
all members of a process group in the same total order. Each write is a message, and each member
applies it to its own tree, so trees that start equal stay equal. This package makes them start
equal: after every membership change, the members compare their trees and all copy the one with the
highest version. That exchange is a *synchronisation*. Unlike Raft, there are no elections and no
permanent leader: corosync orders the messages and decides which side of a network partition has
quorum. The C daemon speaks the same protocol.

Everything here is pure: events go in, effects come out. There is no I/O, thread or clock.

**The event loop.** The owner of a ``Replica`` feeds it events and executes the returned effects in
order. In the daemon that is ``node/driver.py``::

    while True:
        event = next_event()                          # from corosync, or a timer
        for effect in replica.step(event, now_s):
            match effect:
                case Multicast(data): ...             # send it to all members, also to this one
                case Commit(changes): ...             # store them, before the answer that follows
                case Answer(ticket, result): ...      # return the result to a local caller
                case LeaveGroup(permanently): ...     # then feed Disconnected, and join again

A local write enters through ``replica.submit(ticket, operation, now_s)``. It is not applied at
once, but when corosync delivers its message to this node, at its place in the total order.

**Message types.** Each message starts with its type (``wire.py``):

- NORMAL: an operation on the tree, or a status update. It carries a sequence number (``count``), by
  which the sender recognises it on delivery.
- SYNC_START: the membership has changed. Sent by the *coordinator*, the node with the lowest id.
- STATE: each member's reply, with an index of its tree. All members compare the same indexes, and
  so agree on the *leader* of this synchronisation: the member with the highest version. Members
  that already have its tree are in sync.
- UPDATE: a file or directory that some member lacks. Sent by the leader.
- UPDATE_COMPLETE: the leader has sent all updates. The others replace their trees and are in sync.
- VERIFY_REQUEST, VERIFY: once an hour, the coordinator makes all members compare checksums.
- ECHO: an *extension message*, which the C daemon ignores. Its delivery to the sender proves that
  the others have received the sender's earlier messages.
- LINEAGE: an extension message, sent before STATE, with the ancestry of the member's tree.
- WAITING: an extension message, sent before STATE by a daemon that stays read-only until it has
  synchronised with the others.

``fsync`` has messages of its own, in another group (``fsync/``).

**Try it.** This starts three nodes in memory, and prints all their messages and replies::

    .venv/bin/python -m tests.sim.transcript tests/sim/transcripts/highest_version_wins.txt

Edit the file and run it again: ``tests/sim/world/actions.py`` lists the possible events. The
scripts in ``tests/unit/daemon/replication/scripts`` specify how one node reacts to each message.

**Further reading.**

- ``replica.py``: one node and its tree
- ``gate.py``: which writes it refuses, holds or sends, and every wait that one can meet
- ``startup_wait.py``: why a starting daemon is read-only until it has synchronised with the others
- ``claims.py``: why taking a lock or a VMID waits for an ECHO
- ``state_machine.py``: the state machine (modes and message types), for any group
- ``sync.py``: the steps of a synchronisation, and the order of messages queued during it
- ``core.py``: the state that these modules share
- ``tree_group.py``, ``status_group.py``: the two replicated applications
- ``monitor.py``: unresponsive members, and quorum notifications that arrive late
- ``divergence/``: whether a replaced tree has diverged and must be saved. The overview of saved
  trees and merge bases is in ``pmxcfs/core/storage/kept/__init__.py``
- ``unapplied.py``: changes whose result depends on the version of the daemon
- ``cluster_id.py``: which node makes the cluster id, and when
- ``reverted_files.py``: saves that were in progress when a synchronisation rolled them back
- ``fsync/``: how ``fsync`` learns that a majority has the changes on disk
- ``events.py``: all events and effects

Source: docs/formats.md."""
