"""Keeps modules out of the daemon that its libraries import, but that it never uses.

trio supports TLS, and prometheus_client has its own HTTP servers and clients. Both import that
code at once, and the daemon would lock it into memory for nothing.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

UNUSED = ("ssl", "http.server", "urllib.error", "urllib.request", "wsgiref.simple_server")


class _Placeholder(ModuleType):
    """A module in which each name is an empty class, which is enough for an import to succeed."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (), {})


@contextmanager
def left_out() -> Iterator[None]:
    """Give the imports in this block placeholders for the unused modules."""
    names = [name for name in UNUSED if name not in sys.modules]
    sys.modules.update({name: _Placeholder(name) for name in names})
    try:
        yield
    finally:
        for name in names:
            del sys.modules[name]
