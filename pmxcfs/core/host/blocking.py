"""Limits the wait for a call that may hang, such as one into a mount or to a name server."""

import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def call_with_timeout(call: Callable[[], T], timeout_s: float) -> T | None:
    """Return the result of a call; None if it takes too long. Its thread is then left behind."""
    results: list[T] = []
    thread = threading.Thread(target=lambda: results.append(call()), daemon=True)
    thread.start()
    thread.join(timeout_s)
    return results[0] if results else None
