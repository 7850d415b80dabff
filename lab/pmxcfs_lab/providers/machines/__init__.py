"""Machines: nodes that boot their own systemd from an image, in Linux namespaces."""
