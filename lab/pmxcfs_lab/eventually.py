"""Polls a condition until it holds or a timeout expires."""

import os
import time
from collections.abc import Callable
from typing import TypeVar

from pmxcfs_lab.errors import LabError

Result = TypeVar("Result")

PATIENCE = float(os.environ.get("PMXCFS_LAB_PATIENCE") or 1)
"""The factor by which the lab's timeouts are multiplied, for slow or emulated hosts."""

SETTLED_WITHIN_S = 60.0 * PATIENCE
"""The default timeout for nodes to get in sync. It usually takes 3 s, but can take over 30."""

POLL_S = 0.1 * PATIENCE
QUICK_POLL_S = 0.02 * PATIENCE
LOOK = "For details, run `pmxcfs-lab status` and `pmxcfs-lab logs NODE`."


def eventually(check: Callable[[], Result], *, within_s: float, every_s: float = POLL_S) -> Result:
    """Call `check` until it raises no AssertionError, and return its result.

    Raises AssertionError with the last failure if `check` still fails after `within_s` seconds.
    """
    deadline_s = time.monotonic() + within_s
    while True:
        try:
            return check()
        except AssertionError as failure:
            if time.monotonic() >= deadline_s:
                raise AssertionError(f"not true within {within_s:g} s: {failure}") from failure
        time.sleep(every_s)


def wait_while(
    reason: Callable[[], str | None],
    within_s: float,
    complaint: str,
    hint: str = LOOK,
    every_s: float = POLL_S,
) -> None:
    """Poll the function `reason` until it returns None, for at most `within_s` seconds.

    Until then, `reason` returns a text such as "node2 is down". A timeout raises a LabError with
    `complaint`, the last such text, and `hint`, which tells the user what to do next.
    """
    deadline_s = time.monotonic() + within_s
    while (why := reason()) is not None:
        if time.monotonic() > deadline_s:
            raise LabError(f"{complaint} within {within_s:g} s: {why}.", hint)
        time.sleep(every_s)


def wait_for_server(name: str, ask: Callable[[], object], within_s: float) -> None:
    """Call `ask` until it no longer raises LabError, which means that a server has started."""

    def reason() -> str | None:
        try:
            ask()
        except LabError as error:
            return str(error).removesuffix(".")
        return None

    wait_while(reason, within_s, f"{name} did not start", every_s=QUICK_POLL_S)
