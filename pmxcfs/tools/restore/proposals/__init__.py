"""The planners of ``restore`` and ``move-node``: pure functions from facts to a plan.

- ``rollback`` restores a backup's versions to a running /etc/pve. ``selection`` and ``evidence``
  are its input, ``rollback_guests`` and ``rollback_files`` find its units, and ``rollback_report``
  and ``next_steps`` say what it has left.
- ``restoring`` replaces a host's database. ``replacing`` decides what stays of the old one.
- ``moving`` is for a renamed or dead node, and ``reverting`` for a restore point.
"""
