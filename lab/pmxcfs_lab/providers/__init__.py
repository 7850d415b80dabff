"""The providers, which create a lab's nodes. `registry` lists them."""

from importlib import import_module


def __getattr__(name: str) -> object:
    """Return `open_lab` to programs that import it from here, as in release 0.2.0."""
    if name == "open_lab":
        return import_module("pmxcfs_lab.lab").open_lab
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
