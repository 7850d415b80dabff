"""The IPC service, which Proxmox's management tools query through libqb instead of the mount.

The libqb server (``libqb.py``, ``relay.c``) runs in a separate process, the *IPC proxy*
(``proxy.py``), which the daemon starts and supervises (``proxy_supervisor.py``). It forwards a
request over a socket pair (``channel.py``) to the daemon (``daemon_channel.py``), which handles it
(``handlers.py``), and says how long the proxy may repeat the response (``freshness.py``). The proxy
isolates the daemon from clients, which share memory with the server.

Source: docs/formats.md, "IPC"; docs/security.md.
"""
