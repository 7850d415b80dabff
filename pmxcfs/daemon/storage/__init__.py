"""Stores the tree, without ever making the event loop wait for a disk.

**The rule.** A save is acknowledged once this node's database has committed it
(``node/committer.py``). The spool only holds what the disk has not taken yet, and is replayed only
onto exactly the rows that it continues.

============  =======================  ===========================  ==========================
place         file                     has a change                 survives
============  =======================  ===========================  ==========================
``backlog``   none                     at once                      nothing
``spool``     in ``/run/pve-cluster``  when it is applied           a crash of the daemon
``database``  ``config.db-wal``        own saves at once, others'   a reboot; after ``fsync``
                                       in 10 ms, locks in 30 s      also a power failure
``database``  ``config.db``            8 to 60 s later              a copy without the WAL
============  =======================  ===========================  ==========================

**Writing** (``writer.py``). ``commit`` appends to the spool and the backlog (``pending.py``). When
``schedule.py`` says so, a loop *seals* the backlog, commits it in a thread (``lane.py``), and lets
the spool drop it. So the database always has the tree of one moment. A standalone node commits a
save ahead of the tree instead (``node/save_queue.py``). Beside a C daemon, ``node/pacer.py`` cuts
the backlog into one transaction for each change. ``database.py`` names the files that work in the
thread. ``disk_health.py`` says when it is so far behind that this node must refuse changes.

**Life cycle.** ``node/storage_start.py`` opens the database, ``node/storage_tasks.py`` runs the
writer, and ``node/storage_stop.py`` waits for its last commit, or else copies the spool to disk.

**Recovery** (``crash_recovery.py``). At each seal the spool notes a *fingerprint* of all rows::

    spool      fingerprint F: mkdir a, write b    fingerprint G: delete c
    database   has F: replay all three. Has G: replay the last one.
               Has any other, after an edit or a restore: replay none; keep and report the spool.

Each transaction also stores its number, the *mark*, by which ``wal.py`` and ``open_files.py``
recognise a replaced database. ``logs.py`` finds spools, and sets them aside. ``legacy_logs.py``
and ``migration.py`` read what earlier releases have left. ``kept/`` has the trees that a
synchronisation has replaced. docs/formats.md has the file formats.

``tests/fuse/storage/operator_model.py`` tries to break the rule, and ``tests/sim/disk_soak.py``
cuts the power at every write.
"""
