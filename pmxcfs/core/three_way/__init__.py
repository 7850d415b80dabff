"""Computes a three-way merge that recovers changes lost in a network partition (split brain).

When diverged nodes reconnect, one side's file tree replaces the other's completely. The losing side
stores its own tree as a *kept tree*, together with the *merge base*: the last tree that both sides
had. ``pmxcfs-ctl merge`` passes the base, the kept tree and the *current* one to ``merge_files``.
This package is pure: trees go in, and merged files and conflicts come out.

A conflict costs an operator five minutes, but a wrong merge is found weeks later. So a change is
merged only if it is certain, and everything else is reported as a conflict:

1. The trees are split into pieces that are meaningful by themselves: a guest, an entry such as a
   section of ``storage.cfg`` or a permission in ``user.cfg``, an option, or else a whole file.
2. A piece that the kept tree has changed is a *step*. A step conflicts if its base is unknown, or
   if the cluster has changed the same piece, unless the two changed independent settings or lines.
3. Pieces depend on each other, so a step also conflicts in these cases:

   - It refers to something that would differ between the result and the kept tree. For example, it
     grants a permission to a user whom the cluster has removed.
   - It removes something that the cluster still refers to.
   - It takes a resource, such as a VLAN tag or a disk, that a change in the cluster takes too.

Modules:

- ``plan.py``: the steps, and the conflicts within a file
- ``dependencies.py``: the conflicts between steps
- ``results.py``: merged files, conflicts and their reasons
- ``files.py``: the files of the three trees side by side, also if the base is not known exactly
- ``by_entry.py``, ``options.py``: the files that are merged entry by entry, or option by option
- ``settings.py``: combines the independent settings of one section or user
- ``references.py``: the objects and resources that each piece defines, refers to or uses
- ``guests.py``: what a guest's file allows
- ``text.py``: line-based merges and diffs

The table in ``pmxcfs.core.pve`` says which format a file has, and its ``entries`` splits and
assembles the file.

Outside this package, ``replication/divergence/`` finds the version at which two trees diverged,
``tree/comparison.py`` checks it and rewinds a tree to it, ``storage/kept/`` stores trees and bases,
``admin/kept_trees.py`` notifies the other nodes, ``tools/merge/planning.py`` checks the result and
makes the plan, and ``tools/merge/`` is the command.
The rules are in docs/merge.md.
"""
