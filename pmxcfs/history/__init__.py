"""The history of the tree: what was at a path at a moment, who changed it, and how to go back.

**One question.** The history says what was at a path at a moment: a content, a directory, nothing,
or *unknown*. ``undo``, ``diff`` and ``show`` compare such states, and never ask how a file was
saved. Unknown is never taken for "unchanged": the path is named, and the exit status is 1.

**The way of a change.** The event loop only passes changes on, and a thread does the rest::

    driver -> feed -> recorder -> steps -> rows -> store -> history.db
               |         ^
    mount -> authors -> announcer  <->  the announcers of the other nodes

    history.db -> database -> timeline -> plan -> pmxcfs-ctl undo

**Every finished state is stored** (``steps``), however often a file is saved. The writes of one
save become one revision. Locks and the states of HA are left out.

**Every gap ends with a comparison** (``recorder``). The file has a manifest of all paths. After a
start, a synchronisation, an overflow or a full disk, the recorder compares it with the tree. Each
difference becomes a revision that took place at some time during the gap. So the states before
and after a gap are known, and only those inside it are not.

**Actions choose the default** (``timeline``). An action is what one command did: a task, or a
login session until it pauses. That is a guess, so it only chooses the state that ``undo PATH``
goes back to. Every other state can be had by its revision.

**Every node knows who** (``authors``, ``announcer``). The node where a change is made tells the
others. A message lists exactly the changes that it is about, so a lost one leaves a change without
a name, and never with a wrong one.

**A plan is safe** (``plan``). What may do harm stays unless it is named.

The manual is docs/undo.md. The file and the messages are in docs/protocol/interfaces.md, and the
judge is tests/e2e/undo_model.py.
"""
