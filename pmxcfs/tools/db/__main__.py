"""Runs ``pmxcfs-db`` as a module."""

from pmxcfs.tools.db import main

if __name__ == "__main__":
    main()
