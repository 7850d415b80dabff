"""Reads, checks, copies and repairs config.db files and backups offline, without the daemon.

The program ``pmxcfs-db`` (in ``db``), ``backup`` and ``restore`` use this library.
"""
