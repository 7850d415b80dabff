"""Stores /etc/pve in ``config.db``, and manages the journal and the other files beside it."""
