"""``pmxcfs-ctl watch``: prints changes as they happen, or runs a command after them."""
