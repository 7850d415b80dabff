"""Fault-injection runs: scenarios, their clients, the recording, its validators and the report."""
