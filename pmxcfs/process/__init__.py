"""The daemon as a process on its host: logging, lock and PID files, start checks, systemd."""
