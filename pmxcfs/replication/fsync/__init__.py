"""The protocol by which ``fsync`` finds out that a majority of the nodes has the changes on disk.

The C daemon's messages have no room for that, so it has a group of its own. Nothing is sent until a
program calls ``fsync``. Like all of ``replication``, it is pure.

**The way of a call.** The mount calls ``Fsyncs.wait`` in ``node/fsync.py``, which has all I/O:

1. ``FsyncProtocol.ask`` notes the current point in the chain of applied messages, and sends ASK.
2. This node syncs its disk, and so does every other member once it has reached that point.
3. Each of them sends DURABLE.
4. When nodes with more than half of the votes have the point, the caller is answered.

**Where to read on.**

- ``protocol.py``: these steps, and what a synchronisation does to callers that wait
- ``messages.py``: their encoding
- ``guarantee.py``: the votes, and when this node's disk has to be enough
- ``roll_call.py``: CALL and HERE, by which ``pmxcfs-ctl status`` finds daemons that hang

Source: docs/protocol/replication.md, "Fsync group".
"""
