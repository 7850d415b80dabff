"""Polls a condition until it holds or a timeout expires."""

import dis
import inspect
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from math import isnan
from numbers import Real
from types import CodeType, ModuleType
from typing import TypeVar

from pmxcfs_lab.errors import LabError, LabTimeoutError, WaitTimeoutError, warn

Result = TypeVar("Result")

PATIENCE = float(os.environ.get("PMXCFS_LAB_PATIENCE") or 1)
"""The factor by which the lab's timeouts are multiplied, for slow or emulated hosts."""

SETTLED_WITHIN_S = 60.0 * PATIENCE
"""The default timeout for nodes to get in sync. It usually takes 3 s, but can take over 30."""

POLL_S = 0.1 * PATIENCE
QUICK_POLL_S = 0.02 * PATIENCE
LOOKUPS = frozenset({"search", "match", "fullmatch", "get", "next", "which", "getenv"})
"""Functions whose result None means that nothing was found."""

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
    if _is_testinfra_module(result):
        raise LabError(f"{result!r} is always true.", "Add .exists, or the like.")
    return result


def eventually(
    check: Callable[[], Result], *, within_s: float = SETTLED_WITHIN_S, every_s: float = POLL_S
) -> Result:
    """Call `check` until it neither raises AssertionError nor returns False; return its result.

    If `check` has no assertion of its own, it is a condition: then 0, an empty collection and a
    failed command also mean "not yet". So does None, if the function returns values of its own.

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
            _require_success(check, result)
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


def _is_testinfra_module(result: object) -> bool:
    return type(result).__module__.startswith("testinfra.modules.")


def _require_evaluated(result: object) -> None:
    if inspect.isroutine(result) or inspect.isgenerator(result) or inspect.iscoroutine(result):
        advice = "Call the function, use all() on a generator, and don't pass an async function."
        raise LabError(f"The check returned {result!r}, which has not run.", advice)


def _require_success(check: Callable[[], object], result: object) -> None:
    _require_evaluated(result)
    code = _code_of(check)
    if result is not False and _can_raise(code):
        return
    if result:
        if _is_testinfra_module(result):
            warn(f"The check returned {result!r}, which is always true. Add .exists, or the like.")
        return
    # These are also what a function returns that has asserted something, or has run a command.
    is_text = isinstance(result, str | bytes)
    is_none = result is None
    if not is_text and (not is_none or _returns_values(code)):
        raise AssertionError(f"the check returned {result!r}")
    if is_text or (code and LOOKUPS.intersection(code.co_names)) or _calls_a_condition(check):
        warn(f"`eventually` takes the result {result!r} as success. Use `wait_until` instead.")


def _code_of(function: Callable[..., object]) -> CodeType | None:
    if isinstance(function, partial):
        return _code_of(function.func)
    return getattr(function, "__code__", None)


def _can_raise(code: CodeType | None) -> bool:
    """Whether a function's own code has an `assert` or a `raise`."""
    return code is not None and "RAISE_VARARGS" in (op.opname for op in dis.get_instructions(code))


def _returns_values(code: CodeType | None) -> bool:
    """Whether a function's own code returns a variable, an attribute, an item or a constant."""
    return code is not None and any(
        _is_value(op if op.opname == "RETURN_CONST" else before)
        for before, op in pairwise(dis.get_instructions(code))
        if op.opname in ("RETURN_VALUE", "RETURN_CONST")
    )


def _is_value(op: dis.Instruction) -> bool:
    is_none = op.opname.endswith("_CONST") and op.argval is None
    return op.opname.startswith(("LOAD_", "BINARY_", "RETURN_")) and not is_none


def _calls_a_condition(check: Callable[[], object]) -> bool:
    """Whether all functions that a check names return values, and none of them asserts."""
    if not inspect.isfunction(check):
        return False
    names = inspect.getclosurevars(check)
    named = (*names.nonlocals.values(), *names.globals.values())
    codes = [each.__code__ for each in named if inspect.isfunction(each)]
    return bool(codes) and all(_returns_values(each) and not _can_raise(each) for each in codes)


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
