"""The daemon's I/O layer around the replication state machines, which do no I/O themselves.

It passes them events, and executes the commands (effects) that they return, such as sending a
message or storing a change.
"""
