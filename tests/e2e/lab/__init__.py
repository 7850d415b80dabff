"""The lab itself: its commands, providers, faults, runs and pytest plugin."""
