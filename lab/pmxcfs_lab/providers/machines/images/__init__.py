"""Images: the root file systems from which nodes with their own systemd ("machines") boot."""
