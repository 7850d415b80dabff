"""Decides what a command changes. Each planner is a pure function from facts to a ``plan.Plan``.

A planner has no access to the host: all that it knows is in its arguments. It writes no prose
either. A plan consists of changes and of ``decisions``, which ``wording`` turns into text and JSON.
``effects`` says what changes mean, and ``result_check`` examines the result of every plan.

- ``rollback`` restores a backup's settings to a running /etc/pve. ``rollback_guests``,
  ``rollback_files``, ``rollback_sections`` and ``rollback_users`` have its cases, and ``selection``
  is its filter. ``evidence``, ``inventory``, ``guest_versions`` and ``restored_guests`` have its
  facts, and ``guest_leftovers`` reports what it has not repaired.
- ``restoring`` replaces a host's database. ``replacing`` decides what stays of the old one.
- ``moving`` is for a renamed or dead node, and ``reverting`` for a restore point.
- ``undo`` plans from the history, and ``merging`` from a kept tree.
- ``impact`` judges an edit of corosync.conf.
"""
