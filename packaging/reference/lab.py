"""The lab's pages: its faults, invariants, Python API and file."""

import dataclasses
import enum
import inspect
import json
from collections.abc import Iterator
from typing import Any, get_args
from unittest.mock import Mock

import pmxcfs_lab
from pmxcfs_lab import plugin
from pmxcfs_lab.faults.calls import CallFault
from pmxcfs_lab.faults.catalogue import CATALOGUE, usage
from pmxcfs_lab.labfile.model import WORKLOADS, schema
from pmxcfs_lab.runs import scenario
from pmxcfs_lab.runs.traffic import Traffic
from pmxcfs_lab.runs.validators import catalogue as validators

from reference.markdown import Blocks, anchor, code, literals, prose, terms
from reference.source import description, fields, signature

FILE_SECTIONS = {
    "LabSpec": "Top level",
    "NodeSpec": "Node",
    "CorosyncSpec": "corosync",
    "Copy": "Copied file",
    "GuestsSpec": "Guests",
    "ServiceSpec": "Service",
    "RunSpec": "Run",
    "TimedFault": "Timed fault",
    "ChaosSpec": "Chaos",
    "CheckSpec": "Check",
}
"""The heading of each mapping in a lab file."""


def faults_page() -> Blocks:
    """Describe each kind of fault, with its fields and what it needs."""
    yield "# Faults"
    yield (
        "These are the faults that [the lab](../lab.md) can inject. Each has a line for "
        "`pmxcfs-lab fault`. Fields in brackets are optional, and their first value is the "
        "default. Several nodes are written as `1,2`, and groups as `1,2/3`. In a test, fields are "
        'keyword arguments: `fault("hang", node=2)`.'
    )
    yield "## Faults at a call"
    yield description(CallFault)
    for name, kind in sorted(CATALOGUE.items()):
        yield f"## Fault: {name}"
        yield description(kind)
        yield code(usage(kind))
        about = {each.name: fields(kind)[each.name].about for each in dataclasses.fields(kind)}
        yield terms((f"`{key}`", text) for key, text in about.items() if text)
        needs = {
            f"at least {kind.nodes_min} nodes": kind.nodes_min > 1,
            "corosync": kind.needs_corosync,
            "simulated disks (`up --disk`)": kind.needs_disk,
            "machines with root disks (`up --root-disk`)": kind.needs_root_disk,
        }
        if any(needs.values()):
            yield f"It needs {' and '.join(filter(needs.get, needs))}."


def invariants_page() -> Blocks:
    """Describe what a run checks, and list the scenarios."""
    yield "# Invariants and scenarios"
    yield "A run of [the lab](../lab.md) performs a scenario, and checks its recorded history."
    yield "## Invariants"
    for name, validator in validators.BY_NAME.items():
        yield f"### {name}"
        yield description(validator)
    yield "## Scenarios"
    yield "`pmxcfs-lab run --scenario NAME` performs one of these."
    yield terms((f"`{name}`", prose(each.about)) for name, each in scenario.BY_NAME.items())


def api_page() -> Blocks:
    """Describe the pytest plugin, and all that ``pmxcfs_lab`` exports."""
    yield "# The lab's Python API"
    yield (
        "This page has the pytest plugin, and then each name that `pmxcfs_lab` exports. Most tests "
        "only need the methods of [`Lab`](#lab) and its base [`Cluster`](#cluster)."
    )
    yield from _plugin()
    # Without `__getattr__`, the name `eventually` would give the module.
    exports = {name: vars(pmxcfs_lab)["__getattr__"](name) for name in vars(pmxcfs_lab)["__all__"]}
    classes = [each for each in exports.values() if inspect.isclass(each)]
    for kind in dict.fromkeys([exports["Lab"], exports["Cluster"], *classes]):
        yield from _class(kind, classes)
    yield "## Functions"
    for name, function in exports.items():
        if inspect.isfunction(function):
            yield f"### {name}"
            yield code(signature(function, name), "python")
            yield description(function)
    yield "## Type aliases"
    aliases = {name: [*_strings(each)] for name, each in exports.items() if get_args(each)}
    yield terms((f"`{name}`", literals(values)) for name, values in aliases.items())


def _strings(hint: object) -> Iterator[str]:
    for each in get_args(hint):
        yield from [each] if isinstance(each, str) else _strings(each)


def _plugin() -> Blocks:
    yield "## Fixtures"
    for name, fixture in sorted(vars(plugin).items()):
        if name.startswith("pmxcfs_"):
            yield f"### {name}"
            yield description(fixture)
    yield "## Marker"
    yield "`@pytest.mark.pmxcfs(...)` takes these settings, and the [`Options`](#options)."
    yield terms((f"`{key}`", prose(text)) for key, text in plugin.MARKER_SETTINGS.items())
    yield "## Options of pytest"
    yield "Write them with `=`, or pytest mistakes the value for a test path."
    parser = Mock()
    plugin.pytest_addoption(parser)
    yield terms(
        (literals([f"{name}={how.get('metavar', '')}".rstrip("=")]), prose(how["help"] % how))
        for (name,), how in parser.getgroup().addoption.call_args_list
    )


def _class(kind: type, exported: list[type]) -> Blocks:
    yield f"## {kind.__name__}"
    own_members = vars(kind)
    if "__init__" in own_members and _is_ours(own_members["__init__"]):
        yield code(signature(own_members["__init__"], kind.__name__), "python")
    yield description(kind)
    yield terms(_attributes(kind))
    if issubclass(kind, Traffic):
        return  # only the lab calls a workload's methods
    members: dict[str, Any] = {}
    for base in kind.__mro__:
        if base is not kind and base in exported:
            yield f"It also has the members of [`{base.__name__}`]({anchor(base.__name__)})."
            break
        members = dict(vars(base)) | members
    for name, member in sorted(members.items()):
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        if not name.startswith("_") and _is_ours(function) and function.__doc__:
            # Without a heading, or the search would rank `fenced` above the operator's pages.
            call = signature(function, f"{kind.__name__}.{name}")
            yield code(call.replace("() ->", ":") if hasattr(member, "fget") else call, "python")
            yield description(function)


def _is_ours(function: object) -> bool:
    """Whether it is written in the lab's source, unlike the methods that dataclasses get."""
    return inspect.isfunction(function) and "pmxcfs_lab" in inspect.getfile(
        inspect.unwrap(function)
    )


def _attributes(kind: type) -> Iterator[tuple[str, str]]:
    for name, field in fields(kind).items():
        default = getattr(getattr(kind, "__dataclass_fields__", {}).get(name), "default", ...)
        if issubclass(kind, enum.Enum):
            default = kind[name].value
        is_plain = isinstance(default, str | int | float | None) or default == ()
        term = f"{name}: {field.annotation}" if field.annotation else name
        yield f"`{term} = {default!r}`" if is_plain else f"`{term}`", field.about


def file_page() -> Blocks:
    """Describe the keys of a lab file, from its JSON Schema."""
    yield "# Keys of a lab file"
    yield "[Lab files](../lab.md#lab-files) has examples. Keys are optional unless stated."
    sections = schema()["$defs"]
    for name, heading in FILE_SECTIONS.items():
        yield f"## {heading}"
        yield from _keys(sections[name], {})
    yield "## Traffic"
    yield "An entry of `traffic` is one of these names, or a mapping with that name as `kind`."
    for name, workload in WORKLOADS.items():
        yield f"### Traffic: {name}"
        about = {key: field.about for key, field in fields(type(workload)).items()}
        yield from _keys(sections[name], about)


def _keys(section: dict[str, Any], about: dict[str, str]) -> Blocks:
    yield prose(section["description"])
    items = []
    for key, value in section["properties"].items():
        if key == "kind":
            continue
        facts = [_type(value)]
        if key in section["required"]:
            facts.append("required")
        elif value.get("default") not in (None, "", (), [], {}):
            facts.append(f"default `{json.dumps(value['default'])}`")
        text = prose(value.get("description", "")) or about.get(key, "")
        items.append((f"`{key}` ({'; '.join(facts)})", text))
    yield terms(items)


def _type(value: dict[str, Any]) -> str:
    match value:
        case {"$ref": target}:
            name = target.rpartition("/")[2]
            heading = "Traffic" if name in WORKLOADS else FILE_SECTIONS[name]
            return f"[{heading.lower()}]({anchor(heading)})"
        case {"anyOf": choices}:
            names = (_type(each) for each in choices if each.get("type") != "null")
            return " or ".join(sorted(dict.fromkeys(names), key=lambda name: "list of" in name))
        case {"enum": names}:
            for known, link in (
                (CATALOGUE, "[fault](faults.md)"),
                (validators.BY_NAME, "[invariant](invariants.md)"),
                (WORKLOADS, "[traffic](#traffic)"),
            ):
                if set(names) == set(known):
                    return link
            return literals(names)
        case {"items": item}:
            return f"list of {_type(item)}"
        case {"additionalProperties": item}:
            return f"mapping to {_type(item)}"
        case {"minimum": least, "maximum": most}:
            return f"{least} to {most}"
    return str(value["type"])
