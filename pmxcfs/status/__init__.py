"""The state that is only in memory: members, published values and the cluster log. No I/O."""
