"""The path of ``pmxcfs-ctl`` in the launchers of earlier releases."""
