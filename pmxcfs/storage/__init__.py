"""Stores the tree, without ever making the event loop wait for a disk.

**Where a change can be.** It passes through these places in order:

===========  ==========================  ===========================  ==========================
place        file                        has the change               survives
===========  ==========================  ===========================  ==========================
``backlog``  none                        at once                      nothing
``spool``    in ``/run/pve-cluster``     before it is acknowledged    a crash of the daemon
``journal``  ``config.db-redo``          50 ms later                  a reboot, after ``fsync``
``database`` ``config.db``               8 to 60 s later              also a change of the daemon
===========  ==========================  ===========================  ==========================

Spool and journal are the *logs*. They hold the messages that made the changes. What has no message,
such as a tree from a synchronisation, is in the spool only, and goes to the database at once. So
the state directory always has the tree of some earlier moment.

**Marks.** Each transaction stores a new number in the database's header, its *mark*. Both logs
note at which record each mark begins, so the database says where a replay starts::

    logs       mark 7: mkdir a, write b    mark 8: delete c
    database   has mark 7: replay all three. Has mark 8: replay the last one.
               Has any other mark, or another root than the first record expects: replay none.

**Writing** (``writer.py``). ``commit`` appends to the spool and the backlog. One loop appends the
backlog to the journal. Another *seals* it: later changes go to a new backlog with the next mark,
and to the journal's other half. It then commits the sealed one, and lets both logs drop it. Start
and shutdown run the same steps. ``disk_health.py`` says when a disk is so far behind that this node
must refuse its programs' changes.

**The rule of recovery** (``crash_recovery.py``). Between a crash and the next start, a person may
restore a backup, delete a file, or run another release. So:

    A log is replayed only if the database's last writer wrote it. Any other log with changes is
    kept and reported. No log with changes is overwritten or deleted.

One function, ``recover``, applies this for the daemon and for all commands of ``pmxcfs-db``. It
touches no file. ``logs.py`` finds and reads the logs of all releases, and sets those aside that are
left out. ``wal.py`` does the same for SQLite's own log. ``tests/fuse/operator_model.py`` tries to
break the rule, and ``tests/sim/disk_soak.py`` cuts the power at every write.

``kept/`` has the trees that a synchronisation has replaced. docs/protocol/filesystem.md has the
file formats.
"""
