"""corosync.conf as text: reading, checking and editing it, without corosync's libraries."""
