"""Benchmarks. Most of them measure our daemon and the C daemon in the same run."""
