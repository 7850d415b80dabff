"""The lab: runs corosync and pmxcfs clusters on one host, and injects real faults into them."""
