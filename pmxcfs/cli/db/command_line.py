"""Starts ``pmxcfs-db`` for a launcher of an earlier release."""

from pmxcfs.tools.db import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
