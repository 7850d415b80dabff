"""Serves Proxmox's management tools, which read through libqb instead of the mount.

Requests arrive at the *IPC proxy*, a separate process that runs libqb (``proxy.py``, ``libqb.py``).
On a cache miss (``response_cache.py``), it forwards the request over a socket pair (``channel.py``)
to the daemon (``server.py``, ``daemon_channel.py``), which handles it (``handlers.py``). The proxy
isolates the daemon from clients, which can corrupt libqb's shared memory.

Source: docs/protocol/interfaces.md, "IPC"; docs/security.md.
"""
