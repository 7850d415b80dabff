"""``pmxcfs-db``: checks, copies and repairs config.db files without the daemon."""
