"""Runs the daemon: the event loop, its priority, threads, and coroutines without a task."""
