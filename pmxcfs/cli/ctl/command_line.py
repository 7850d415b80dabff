"""Starts ``pmxcfs-ctl`` for a launcher of an earlier release."""

from pmxcfs.tools.ctl import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
