"""Decides what a command changes. Each planner is a pure function from facts to a ``plan.Plan``.

A planner has no access to the host: all that it knows is in its arguments. It writes no prose
either. A plan consists of changes and of ``decisions``, which ``wording`` turns into text and JSON.
``effects`` says what changes mean, and ``result_check`` examines the result of every plan.

- ``rollback`` restores a backup's versions to a running /etc/pve. ``selection`` and ``evidence``
  are its input, ``rollback_guests`` and ``rollback_files`` find its units, and ``rollback_report``
  and ``next_steps`` say what it has left.
- ``restoring`` replaces a host's database. ``replacing`` decides what stays of the old one.
- ``moving`` is for a renamed or dead node, and ``reverting`` for a restore point.
- ``undo`` plans from the history, and ``merging`` from a kept tree.
- ``impact`` judges an edit of corosync.conf.
"""
