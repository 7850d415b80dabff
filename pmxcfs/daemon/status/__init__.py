"""The in-memory cluster status: members, published values and the cluster log. Does no I/O."""
