"""Polls a condition until it holds or a timeout expires."""

import inspect
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from math import isnan
from numbers import Real
from types import ModuleType
from typing import TypeVar

from pmxcfs_lab.errors import LabError, LabTimeoutError, WaitTimeoutError

Result = TypeVar("Result")

PATIENCE = float(os.environ.get("PMXCFS_LAB_PATIENCE") or 1)
"""The factor by which the lab's timeouts are multiplied, for slow or emulated hosts."""

SETTLED_WITHIN_S = 60.0 * PATIENCE
"""The default timeout for nodes to get in sync. It usually takes 3 s, but can take over 30."""

POLL_S = 0.1 * PATIENCE
QUICK_POLL_S = 0.02 * PATIENCE

LOOK = "For details, run `pmxcfs-lab status` and `pmxcfs-lab logs NODE`."


def wait_until(
    condition: Callable[[], Result | None],
    *,
    within_s: float = SETTLED_WITHIN_S,
    every_s: float = POLL_S,
) -> Result:
    """Call `condition` until it returns a true value, and return that value.

    Raises AssertionError after `within_s` seconds. An exception of `condition` is not caught.
    """
    __tracebackhide__ = True
    if not callable(condition):
        advice = "Write `wait_until(lambda: CONDITION)`."
        raise LabError(f"`wait_until` needs a function, not the value {condition!r}.", advice)
    deadline_s = _deadline_s(within_s)
    while not (result := condition()):
        if time.monotonic() >= deadline_s:
            raise WaitTimeoutError(
                f"not true within {within_s:g} s: the last result was {result!r}", within_s=within_s
            )
        time.sleep(every_s)
    _require_evaluated(result)
    return result


def eventually(
    check: Callable[[], Result], *, within_s: float = SETTLED_WITHIN_S, every_s: float = POLL_S
) -> Result:
    """Call `check` until it no longer raises AssertionError, and return its result.

    A false result also means "not yet": False, 0, empty output, an empty collection or a failed
    command. So does None from a lambda or a built-in, which cannot contain an `assert`. None from
    any other function means that its assertions have passed. Give such a function its arguments
    with `functools.partial`. For a condition, use `wait_until`.

    Raises AssertionError with the last failure if `check` still fails after `within_s` seconds.
    """
    __tracebackhide__ = True
    if not callable(check):
        advice = "Write `eventually(lambda: CONDITION)`."
        raise LabError(f"`eventually` needs a function to call, not the value {check!r}.", advice)
    deadline_s = _deadline_s(within_s)
    while True:
        try:
            result = check()
            _require_success(result, may_be_none=_can_assert(check))
        except AssertionError as failure:
            if time.monotonic() >= deadline_s:
                message = f"not true within {within_s:g} s: {failure}"
                raise WaitTimeoutError(message, within_s=within_s) from failure
        else:
            return result
        time.sleep(every_s)


def _deadline_s(within_s: object) -> float:
    if not isinstance(within_s, Real) or isnan(within_s):
        raise LabError(f"within_s must be a number of seconds, not {within_s!r}.")
    return time.monotonic() + float(within_s)


def _require_evaluated(result: object) -> None:
    if inspect.isroutine(result) or inspect.isgenerator(result) or inspect.iscoroutine(result):
        advice = "Call the function, use all() on a generator, and don't pass an async function."
        raise LabError(f"The check returned {result!r}, which has not run.", advice)
    if type(result).__module__.startswith("testinfra.modules."):
        raise LabError(f"{result!r} is always true.", "Add .exists, or the like.")


def _can_assert(check: Callable[..., object]) -> bool:
    while isinstance(check, partial):
        check = check.func
    return not inspect.isbuiltin(check) and getattr(check, "__name__", "") != "<lambda>"


def _require_success(result: object, *, may_be_none: bool) -> None:
    _require_evaluated(result)
    if result is None and not may_be_none:
        raise AssertionError(
            "the check returned None. If it calls a function with assertions, pass "
            "`functools.partial(FUNCTION, ARGUMENTS)` instead of a lambda"
        )
    if not (result or result is None):
        raise AssertionError(f"the check returned {result!r}")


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
    deadline_s = _deadline_s(within_s)
    while (why := reason()) is not None:
        if time.monotonic() > deadline_s:
            message = f"{complaint} within {within_s:g} s: {why}."
            raise LabTimeoutError(message, hint, within_s=within_s)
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


class _CallableModule(ModuleType):
    """`pmxcfs_lab.eventually` names both this module and its function."""

    __call__ = staticmethod(eventually)


sys.modules[__name__].__class__ = _CallableModule
