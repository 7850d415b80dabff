"""What both the daemon and the tools need. This package imports neither of them."""
