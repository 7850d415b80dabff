"""``pmxcfs-ctl merge``: recover the changes that a node lost after a network partition."""
