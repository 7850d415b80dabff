"""Connects to corosync through its C libraries, and turns their callbacks into events."""
