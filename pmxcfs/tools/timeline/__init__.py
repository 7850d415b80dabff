"""The versions of each unit in order, from the history, the backups and the present files."""
