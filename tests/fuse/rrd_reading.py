"""Reads an RRD file that a daemon may be writing."""

import tempfile

import rrdtool


def last_update_s(file):
    """Read a copy: librrd locks a file, which would fail this call or the daemon's update."""
    with tempfile.NamedTemporaryFile(buffering=0) as copy:
        copy.write(file.read_bytes())
        return rrdtool.last(copy.name)
