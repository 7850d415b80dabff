"""The programs that run inside a node: its first process, its agent, and the disk that can fail."""
