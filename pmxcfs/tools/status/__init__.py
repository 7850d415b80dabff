"""``pmxcfs-ctl status``, ``members`` and ``log``, and the warning at login."""
