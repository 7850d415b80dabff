"""The path of ``pmxcfs-db`` in the launchers of earlier releases."""
