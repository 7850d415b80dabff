"""The protocol by which ``fsync`` finds out that a majority of the nodes has the changes on disk.

The C daemon's protocol has no messages for this, so a separate process group is used. Nothing is
sent until a program calls ``fsync``. Like all of ``replication``, this package does no I/O.

**The fsync path.** The mount calls ``Fsyncs.wait`` in ``node/fsync.py``, which does all I/O:

1. ``FsyncProtocol.ask`` notes the current position (point) in the hash chain of applied messages,
   and sends ASK.
2. This node syncs its disk, and so does every other member once it has reached that point.
3. Each of them sends DURABLE.
4. When nodes with more than half of the votes have reported that point as durable, the caller is
   answered. If they only answer a ping, their disks are late, and this node's has to suffice.

**Further reading.**

- ``protocol.py``: these steps, and how a synchronisation affects waiting callers
- ``messages.py``: their encoding
- ``guarantee.py``: the votes, and when ``fsync`` falls back to the local disk only
- ``ping.py``: CALL and HERE, the ping by which ``pmxcfs-ctl status`` finds hung daemons

Source: docs/formats.md, "Fsync group".
"""
