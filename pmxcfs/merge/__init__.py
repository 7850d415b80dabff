"""Decides what the cluster can take over from a tree that has lost after a split.

**What it is.** When the two sides of a split meet, one tree wins as a whole. The other side keeps
its own beside the database, together with the *base*: the tree that both sides began with.
``pmxcfs-ctl merge`` passes the base, the *kept* tree and the *current* one to ``plan_merge``, and
carries the plan out through the mount. Everything here is pure: trees go in, a plan comes out.

**The rule.** A conflict costs a person five minutes, but a wrong merge is found weeks later. So a
step is only automatic if it is certain, and everything else is *laid out* for a person:

1. The trees are divided into *parts* that mean something by themselves: a guest, a section of
   ``storage.cfg``, a right in ``user.cfg``, or else a whole file.
2. A part that the kept tree has changed is a *step*. It is certain if its base is known, and the
   cluster has not changed the same part. Only plain texts are also merged line by line.
3. Parts name each other: a right names a user and a guest. A step is laid out if something that it
   names would not be in the result what it is in the kept tree. A removal is laid out if the
   cluster still names what is removed. So is a step that claims what a change of the cluster
   claims too, such as a VLAN or a disk.

**Where to read on.**

- ``plan.py``: the steps, and which of them are laid out
- ``files.py``: the files of three trees side by side, also if the base is not known exactly
- ``parts.py``: what a part is; sections, and lists of passwords
- ``names.py``: what the parts of each file define, name, claim and hold
- ``users.py``, ``guests.py``, ``text.py``: ``user.cfg``, guests, and texts that are merged by lines
- ``paths.py``: what is never merged

Outside of this package, ``replication/past.py`` finds the version at which two trees have parted,
``storage/kept/`` stores trees and bases, ``node/merge_storage.py`` tells the other nodes, and
``cli/ctl/merge/`` is the command.

**The judges.** ``tests/property/test_merges.py`` edits a model of Proxmox VE's files on both sides,
``tests/sim/test_bases.py`` knows the true base of each split, and ``tests/pve/test_merge.py`` runs
Proxmox's own commands.

Source: docs/merge.md.
"""
