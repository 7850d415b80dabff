"""Keeps modules out of the daemon that its libraries import, but that it never uses.

trio supports TLS, and prometheus_client has its own HTTP servers and clients. Both import that
code at once, and the daemon would lock it into memory for nothing.

Without ``_hashlib``, hashlib uses Python's own SHA-256, and OpenSSL's 5 MiB are not loaded. That
implementation takes 3 ms for each MiB. The C daemon does not use OpenSSL for this either.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

UNUSED = ("ssl", "http.server", "urllib.error", "urllib.request", "wsgiref.simple_server")


class _EmptyClass(type):
    """The type of a class whose public attributes are all such classes too."""

    def __getattr__(cls, name: str) -> type:
        if name.startswith("_"):
            raise AttributeError(name)
        return _EmptyClass(name, (), {})


class _Placeholder(ModuleType):
    """A module in which each name is an empty class, which is enough for an import to succeed."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return _EmptyClass(name, (), {})


@contextmanager
def left_out() -> Iterator[None]:
    """Give the imports in this block placeholders for the unused modules."""
    names = [name for name in UNUSED if name not in sys.modules]
    sys.modules.update({name: _Placeholder(name) for name in names})
    if "_hashlib" not in sys.modules:
        names.append("_hashlib")
        sys.modules["_hashlib"] = None  # type: ignore[assignment]  # makes the import fail
    try:
        yield
    finally:
        for name in names:
            del sys.modules[name]
