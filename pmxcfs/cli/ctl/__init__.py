"""``pmxcfs-ctl``: the operator's tool for a running node and its cluster."""
