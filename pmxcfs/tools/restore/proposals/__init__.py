"""What ``restore`` and ``move-node`` propose: pure functions from facts to a plan.

- ``from_backup`` restores a backup's versions to a running /etc/pve. ``selection`` and ``evidence``
  are its input, and ``guest_units`` and ``file_units`` propose the versions. ``remarks`` says what
  it has left, and ``next_steps`` finds the commands that would do more.
- ``whole_host`` replaces a host's database. ``whole_tree`` decides what stays of the old one.
  ``roll_forward`` adds the history's later changes, which ``later_versions`` settles.
- ``moving`` is for a renamed or dead node, and ``revert`` for a restore point.
"""
