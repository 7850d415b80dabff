"""Records who changed which file in /etc/pve and when.

The history answers one question: what was at a path at a given time? The answer is a file's
content, a directory, nothing, or *unknown*. ``undo``, ``diff`` and ``show`` compare such states,
and do not depend on how a file was saved. Unknown is never treated as "unchanged": the path is
reported, and the exit status is 1.

**Recording**, in the daemon. The event loop (``driver``) queues changes; a thread does the rest::

    driver -> feed -> recorder -> coalescing -> db_rows -> db_writer -> history.db
               |         ^
    mount -> author_tracker -> author_messages  <->  the other nodes

- Every save of a file is stored as one record, a *revision*. ``coalescing`` combines the writes
  that make up a save. Locks and the status files of HA are left out.
- A restart, a synchronisation, a full queue or a full disk leaves a gap in the recording.
  Afterwards, ``recorder`` compares /etc/pve with the last recorded state of all paths. Each
  difference becomes a revision that took place at some time during the gap.
- Every node knows the author of a change. The node where it is made looks the process up
  (``author_lookup``, ``access_log``) and tells the others. A message lists
  exactly the changes that it is about, so a lost one leaves a change without an author, and never
  with a wrong one.

``db_pruning`` keeps the size limit. ``db_reader`` reads the history, for the recorder and for
``pmxcfs.tools.timeline``. The rules are in docs/history-rules.md, the formats in docs/formats.md.
"""
