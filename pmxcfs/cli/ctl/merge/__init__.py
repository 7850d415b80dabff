"""``pmxcfs-ctl merge``: bring back what a node has lost when the two sides of a split met."""
