"""The commands of pmxcfs-ctl and the manual's recipes that change a cluster."""
