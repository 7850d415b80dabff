"""What the daemon reports: on its sockets, as Prometheus metrics, and to the other nodes."""
