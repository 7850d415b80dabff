"""Fault-injection runs: scenarios, workload clients, recordings, validators and reports."""
