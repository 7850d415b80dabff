"""The reports that the daemon sends over its control socket, and the tools read."""
