"""Exceptions avoid a construct that mypyc miscompiles, which only a rare error would reveal."""

import pkgutil
from importlib import import_module

import pmxcfs


def errors():
    for module in pkgutil.walk_packages(pmxcfs.__path__, "pmxcfs."):
        if not module.name.endswith(("ffi_build", "__main__")):
            import_module(module.name)
    found, fresh = [], [BaseException]
    while fresh:
        found.append(fresh.pop())
        fresh += found[-1].__subclasses__()
    return [error for error in found if error.__module__.startswith("pmxcfs.")]


def test_no_error_has_a_property():
    """Compiled code would look it up by reading the exception's memory as another class."""
    known = errors()
    assert len(known) > 10
    for error in known:
        assert not [name for name, what in vars(error).items() if isinstance(what, property)]
