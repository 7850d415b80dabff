"""fsync, power loss and failing disks in a cluster."""
