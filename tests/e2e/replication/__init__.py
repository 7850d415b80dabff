"""Files and status reach all nodes, across crashes, partitions and joins."""
