"""Answers operators: the state of a running daemon, its changes, its history and its metrics."""
