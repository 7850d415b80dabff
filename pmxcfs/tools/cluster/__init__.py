"""``pmxcfs-ctl cluster``: create a cluster, and add, change and remove hosts."""
