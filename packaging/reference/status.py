"""The page of the JSON that ``pmxcfs-ctl status`` and ``explain`` print, from its types."""

import re
from collections.abc import Mapping
from dataclasses import is_dataclass
from types import NoneType, UnionType
from typing import Union, get_args, get_origin, get_type_hints, is_typeddict

from pmxcfs.core.advice import Advice
from pmxcfs.core.control.node_report import NodeReport, NodeView
from pmxcfs.core.corosync.statistics import Statistics
from pmxcfs.tools.explain.explain import Findings
from pmxcfs.tools.explain.facts import CorosyncState, DamagedUnit
from reference.markdown import Blocks, anchor, terms
from reference.source import description, fields

SCALARS = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}

FINDING_KEYS = {
    "code": "one of the [stable codes](findings.md).",
    "sentence": "what is wrong.",
    "details": "a list of the evidence, and of work that no command does.",
    "commands": "a list of lines to paste. Only the `fix` changes anything.",
    "fix": "the next step, which is also the last command; or null.",
    "recipe": "the next step as a section of this manual, with `page` and `title`; or null.",
    "choices": "a list of recipes whose preconditions were not observed, each with them as `if`.",
}


def page() -> Blocks:
    """Describe each key."""
    yield "# JSON of status and explain"
    yield (
        "Names that end in `_s` are UNIX seconds or durations, sizes are bytes, and null is "
        "unknown. Releases may add keys, and a daemon of an earlier one may omit those that are "
        "marked optional. [The control socket](../formats.md#the-control-socket) and "
        "[the lab](../lab-tests.md#json) have JSON of their own."
    )
    yield "## Explain"
    yield "`pmxcfs-ctl explain --json` prints `writable`, and three lists of findings:"
    yield terms((f"`{name}`", field.about) for name, field in fields(Findings).items())
    yield "`unchecked` lists what could not be checked, and `damage` the [damaged units](#damage)."
    yield "Apart from damaged files, at most one finding has a next step. Each has these keys:"
    yield terms((f"`{key}`", FINDING_KEYS[key]) for key in Advice("", "").as_json())
    yield (
        "If the daemon does not respond, the output has a finding as `error`, with a code such "
        "as `not-running`, `hangs`, `no-socket` or `not-allowed`. It then lacks `writable` and "
        "`concerns`, and can lack the other lists too."
    )
    yield from _section("damage", DamagedUnit)
    yield "## Status"
    yield (
        "`pmxcfs-ctl status --json` prints `status`, [`corosync`](#corosync), "
        "[`network`](#network), and the three lists above as `findings`. `status` has these keys:"
    )
    yield from _keys("status", NodeView)
    yield from _section("corosync", CorosyncState)
    yield from _section("network", Statistics)


def _section(path: str, kind: type) -> Blocks:
    yield f"{'###' if '.' in path else '##'} {path}"
    yield _in_json(description(kind))
    yield from _keys(path, kind)


def _keys(path: str, kind: type) -> Blocks:
    # A TypedDict does not record its base.
    about = (fields(NodeReport) if kind is NodeView else {}) | fields(kind)
    nested: dict[str, type] = {}
    items = []
    for key, hint in get_type_hints(kind).items():
        optional = ", optional" if key in getattr(kind, "__optional_keys__", ()) else ""
        words = _type(hint, f"{path}.{key}", nested)
        items.append((f"`{key}` ({words}{optional})", _in_json(about[key].about)))
    yield terms(items)
    for inner in nested.items():
        yield from _section(*inner)


def _type(hint: type, path: str, nested: dict[str, type]) -> str:
    """Name a type in JSON's terms. An object that needs a section is added to ``nested``."""
    if is_typeddict(hint) or is_dataclass(hint):
        nested[path] = hint
        return f"[object]({anchor(path)})"
    inner = [_type(each, path, nested) for each in get_args(hint) if each is not ...]
    if get_origin(hint) in (Union, UnionType):
        return " or ".join(inner)
    if get_origin(hint) in (Mapping, dict):
        return f"{inner[1]} by name"
    return f"list of {inner[0]}" if inner else SCALARS[hint]


def _in_json(text: str) -> str:
    return re.sub(r"\bNone\b", "null", text)
