"""Runs ``pmxcfs-db`` as a module."""

from pmxcfs.tools.db import main

main()
