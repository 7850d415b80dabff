"""This host: its files, processes and mounts, and the daemon that owns a database."""
