"""Records who changed which file in /etc/pve and when, and plans how to undo those changes.

The history answers one question: what was at a path at a given time? The answer is a file's
content, a directory, nothing, or *unknown*. ``undo``, ``diff`` and ``show`` compare such states,
and do not depend on how a file was saved. Unknown is never treated as "unchanged": the path is
reported, and the exit status is 1.

**Recording**, in the daemon. The event loop only queues changes, and a thread does the rest::

    driver -> feed -> recorder -> coalescing -> db_rows -> db_writer -> history.db
               |         ^
    mount -> author_tracker -> author_messages  <->  the other nodes

- Every finished state is stored, however often a file is saved. ``coalescing`` turns the writes of
  one save into one revision. Locks and the status files of HA are left out.
- Every gap in the recording ends with a comparison. history.db has a manifest of all paths. After a
  start, a synchronisation, an overflow or a full disk, ``recorder`` compares it with the tree. Each
  difference becomes a revision that took place at some time during the gap.
- Every node knows the author of a change. The node where it is made looks the process up
  (``process_identity``, ``author_lookup``, ``access_log``) and tells the others. A message lists
  exactly the changes that it is about, so a lost one leaves a change without an author, and never
  with a wrong one.

**Reading**, in ``pmxcfs-ctl``::

    history.db -> db_reader -> timeline -> last_action -> undo_plan -> pmxcfs-ctl undo

- ``timeline`` finds the state of each path at a given time, and groups revisions into actions (the
  changes of one command).
- ``last_action`` decides whether a plain ``undo PATH`` has only one meaning.
- ``undo_plan`` refuses what may do harm, and finds the request that overrides each refusal.
  ``guest_storage`` compares the disks and snapshots of guests for it.

The manual is docs/undo.md. The rules and formats are in docs/protocol/history.md, and the model
tests are tests/e2e/undo_model.py and its in-memory variant in tests/unit/history.
"""
