"""``pmxcfs-ctl history``, ``show``, ``diff`` and ``undo``; see ``pmxcfs.history``."""
