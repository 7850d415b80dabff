"""Kept trees and merge bases: how changes survive a network partition (split brain).

This docstring is the index to all code on this topic. Paths are relative to ``pmxcfs/``.

When diverged nodes reconnect, the tree with the highest version replaces the others as a whole. A
node that would lose changes first saves a copy of its tree, so that an operator can recover them
with a three-way merge (``pmxcfs-ctl merge``).

**Terms.**

- *Kept tree*: a node's replaced tree, as a complete database named ``config.db.lost-DATE``. A
  tree is also kept if it belongs to another cluster, or if its database has failed; those are not
  merged.
- *Fork*: the version at which two trees diverged. Sometimes only a range is known.
- *Merge base*: the tree at the fork, stored as ``config.db.lost-DATE-base``.
- *Common tree*: a snapshot taken when nodes have left, from which a merge base can be built later.
- *Era*: a period between two membership changes. It is only recorded once the tree changes in it. A
  tree's *lineage* is its sequence of eras.
- *Undo record*: the state of an entry before a change, with which a tree can be rolled back.
- ``Past``: the class that tracks the lineage and the absent nodes. It does no I/O, but returns
  *effects*: requests such as ``KeepTree``, which its caller executes.

**From a partition to the merge.**

1. Nodes leave. ``Past.end_era`` records the version at which they left, and ``PastFile`` persists
   that with the lineage.
2. At the next change to the tree, ``Past.begin_era`` requests a common tree for them, which
   ``CommonTreeFiles.store`` writes. It is deleted once they have caught up
   (``Past.note_caught_up``).
3. The nodes reconnect and exchange their lineages. On a node whose tree loses, ``Past.note_copy``
   finds the fork, and returns a ``KeepTree`` effect if changes would be lost.
4. ``KeptTrees.keep`` saves the tree before the winning tree is written to the database.
   ``CommonTreeFiles.complete`` builds the merge base from the kept tree or a common tree, using
   undo records.
5. The node announces its unmerged trees to the cluster, and an operator runs the merge.

**The code** is in five packages, one for each import layer that it needs.

``replication/divergence/`` decides whether a tree is kept, and finds the fork (no I/O):

- ``detector.py``: ``Past``, which ``tree_group.py`` and ``replica.py`` call for messages and
  events. It returns the effects ``KeepTree``, ``StoreCommonTree``, ``DropCommonTrees`` and
  ``StorePast``
- ``lineage.py``: eras, and the fork of two lineages

``storage/kept/`` stores the files:

- ``trees.py``: writes, lists and prunes kept trees
- ``merge_bases.py``: common trees, merge bases, and the metadata of kept trees
- ``encoding.py``: undo records, and a ``KeepTree`` in the spool
- ``past_file.py``: ``config.db.past``, the persisted state of ``Past``

``daemon/storage/pending.py`` queues them for the disk.
``admin/kept_trees.py`` announces unmerged trees to the other nodes.

``tree/comparison.py`` finds the lost changes, and rewinds a tree with undo records (no I/O).

``merge/plan.py`` computes the three-way merge (no I/O).

**Its callers:**

- ``storage/writer.py``, ``storage/backlog.py``: order these writes relative to the commit
- ``node/storage_tasks.py``: keeps the in-memory tree if the database fails
- ``node/identity_check.py``: saves and then resets a tree that belongs to another cluster
- ``tools/merge/``: the ``pmxcfs-ctl merge`` subcommand
- ``admin/``, ``tools/explain/``, ``tools/offline/``: report kept trees to the operator

A node that has only fallen behind keeps its tree unnecessarily in these cases:

- Another node died with a change in flight, and wins later.
- Another node's daemon was killed after it had copied a tree, but before it stored that tree's
  lineage. It wins later, and has overwritten this node's last change.
- Several C daemons win, one of them was offline, and they have overwritten this node's last change.
- A partition interrupts a synchronisation, both sides apply the same queued changes, and a daemon
  then crashes or makes over 512 more changes. The queued changes then count as separate changes of
  each side, and the merge base lacks them.

The operator's guide and the rules are in docs/merge.md.
The formats are in docs/formats.md.
"""
