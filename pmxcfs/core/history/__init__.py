"""Reads ``history.db``, and identifies authors. ``pmxcfs.daemon.history`` records it."""
