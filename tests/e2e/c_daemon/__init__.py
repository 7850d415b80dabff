"""Comparisons with the C daemon, and clusters that have both daemons."""
