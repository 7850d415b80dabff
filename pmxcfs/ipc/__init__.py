"""Serves Proxmox's management tools, which read through libqb instead of the mount.

Requests arrive at the *IPC proxy*, a separate process that runs libqb (``proxy.py``, ``libqb.py``).
If it has no cached answer, it passes the request (``line.py``) to the daemon (``server.py``), which
answers it (``handlers.py``). Clients can damage libqb's shared memory, and the consequences must
not reach the daemon.

Source: docs/protocol/interfaces.md, "IPC"; docs/security.md.
"""
