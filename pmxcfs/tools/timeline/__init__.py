"""The versions of each unit in order, from the history, the backups and the present files.

A *unit* is a guest's file on whichever node, an entry of a file with entries, or any other file.

::

    history_file -> recorded --+
    backups, present ----------+-> steps -> past -> descriptions, lookup

- ``names`` parses what the operator types: a VMID, ``file:entry``, a path or a directory.
- ``recorded`` indexes the history's revisions by path, and groups them into actions.
- ``steps`` joins those with the backups into one series of changes for each guest and file.
- ``past`` reads as much of the sources as a question needs, and collects what is damaged.
- ``descriptions`` words a step by key, and ``lookup`` answers the questions of other commands.
"""
