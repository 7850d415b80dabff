"""Keeps the names of earlier releases working, with a warning that names their successor."""

from collections.abc import Callable
from functools import wraps
from pkgutil import resolve_name
from typing import Any, ParamSpec, TypeVar

from pmxcfs_lab.errors import warn

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Function = Callable[Parameters, Result]


def deprecate(old: str, successor: str) -> None:
    """Warn that the caller has used something that has a successor."""
    warn(f"{old} is deprecated: use {successor}.", DeprecationWarning)


def deprecated(
    successor: str,
) -> Callable[[Function[Parameters, Result]], Function[Parameters, Result]]:
    """Return a decorator for a function or method that has this successor."""

    def decorate(function: Function[Parameters, Result]) -> Function[Parameters, Result]:
        @wraps(function)
        def call(*arguments: Parameters.args, **keywords: Parameters.kwargs) -> Result:
            deprecate(f"`{function.__name__}`", f"`{successor}`")
            return function(*arguments, **keywords)

        return call

    return decorate


def keep_names(namespace: dict[str, Any], **successors: str) -> None:
    """Give a module's `globals()` its former names. A successor is "NAME" or "MODULE:NAME"."""
    module = namespace["__name__"]

    def find(name: str) -> object:
        if name not in successors:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        successor = successors[name]
        path = f"pmxcfs_lab.{successor}" if ":" in successor else f"{module}:{successor}"
        deprecate(f"`{module}.{name}`", f"`{path.replace(':', '.')}`")
        return resolve_name(path)

    namespace["__getattr__"] = find
