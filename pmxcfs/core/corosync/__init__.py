"""Queries corosync with its own programs, without its libraries."""
