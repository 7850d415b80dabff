"""The import paths that launchers of earlier releases use. The code is in ``pmxcfs.tools``."""
