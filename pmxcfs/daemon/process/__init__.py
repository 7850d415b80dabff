"""Integrates the daemon with its host: logging, lock and PID files, startup checks, systemd."""
