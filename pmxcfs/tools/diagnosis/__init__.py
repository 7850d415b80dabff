"""``pmxcfs-ctl explain``: why a node is read-only, and what else needs attention."""
