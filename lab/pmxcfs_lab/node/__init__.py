"""The programs that run inside a node: its init process, its agent, and the disk fault layer."""
