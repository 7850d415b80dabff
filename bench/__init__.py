"""Benchmarks. Most of them measure our daemon and the C daemon in the same run."""

import os

os.environ.setdefault("PMXCFS_LAB_STRICT", "0")  # measure the daemon as it is shipped
