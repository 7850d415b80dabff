"""Re-exports `run_format` under its former name, for backward compatibility."""

from pmxcfs_lab.runs.run_format import *  # noqa: F403
