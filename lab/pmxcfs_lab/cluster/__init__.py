"""Configures, runs and observes corosync and pmxcfs on the nodes of any provider."""
