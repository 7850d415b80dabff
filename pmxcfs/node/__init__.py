"""The I/O side of the daemon: feeds events to the replication code and executes its effects."""
