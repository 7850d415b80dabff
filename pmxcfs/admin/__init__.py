"""The administration interfaces: the control and status sockets, and Prometheus metrics."""
