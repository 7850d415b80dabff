"""The daemon's event loop, with helpers for CPU priority, threads and lightweight coroutines."""
