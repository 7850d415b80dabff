"""Lets the tools work beside Proxmox's C daemon, which has no control socket.

``process`` finds that daemon. ``probes`` observes it from outside, and ``report`` turns the
observation into the report that our daemon would send. Rules and guards only see that report. Its
keys ``lacks`` and ``unchecked`` say what the daemon cannot do, and what could not be seen.

Three things would do harm:

- Any access to the mount can block for ever, so a ``worker.Worker`` makes it.
- A blocked write also blocks all lookups in its directory, so no probe writes. One asks a
  standalone daemon for a change that it must refuse.
- SQLite deletes the daemon's write-ahead log, so ``offline.snapshots`` copies the bytes.
"""
