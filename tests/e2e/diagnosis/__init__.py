"""What status, explain, metrics and alerts say about real faults, and what their advice does."""
