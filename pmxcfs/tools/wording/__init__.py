"""Turns plans into text and JSON. No planner imports this package."""
