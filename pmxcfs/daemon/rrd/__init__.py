"""Writes the history of metrics to RRD files, in a separate thread."""
