"""The former name of the module `run_format`; re-exports it so that old imports still work."""

from pmxcfs_lab.runs import run_format
from pmxcfs_lab.runs.run_format import *  # noqa: F403

# The former names of these classes.
Examined = run_format.InvariantResult
Final = run_format.FinalState
NodeAtTheEnd = run_format.FinalNodeState
